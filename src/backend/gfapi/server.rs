// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! The servers that provide the description of a volume, and how libgfapi wants their addresses.

use std::ffi::{CStr, CString};
use std::net::{Ipv4Addr, ToSocketAddrs};

/// A server that the description of the volume (the volfile) can be fetched from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Server {
    /// A host name or address and a TCP port.
    Inet {
        /// Name or address; IPv6 without brackets.
        host: CString,
        /// TCP port.
        port: u16,
    },
    /// The socket of a local glusterd.
    Unix {
        /// Path of the socket.
        path: CString,
    },
}

impl std::fmt::Display for Server {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Inet { host, port } => write!(f, "host {} port {port}", host.to_string_lossy()),
            Self::Unix { path } => write!(f, "socket {}", path.to_string_lossy()),
        }
    }
}

/// An address family. A client of libgfapi reaches its servers with only one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Family {
    /// The library's default. Sockets count as this family.
    Ipv4,
    Ipv6,
}

impl Server {
    /// The family that reaches the server: IPv6 only if there is no address of IPv4. Blocks on the resolver.
    pub(super) fn family(&self) -> Family {
        self.literal_family().unwrap_or_else(|| {
            let Self::Inet { host, port } = self else { return Family::Ipv4 };
            // libgfapi reports a name that can't be resolved.
            let found = (&*host.to_string_lossy(), *port).to_socket_addrs();
            if found.is_ok_and(|mut addresses| addresses.all(|address| address.is_ipv6())) {
                return Family::Ipv6;
            }
            Family::Ipv4
        })
    }

    /// The family of a server that is given by its address.
    pub(super) fn literal_family(&self) -> Option<Family> {
        let Self::Inet { host, .. } = self else { return Some(Family::Ipv4) };
        let host = host.to_string_lossy();
        if host.matches(':').count() > 1 {
            return Some(Family::Ipv6);
        }
        host.parse::<Ipv4Addr>().is_ok().then_some(Family::Ipv4)
    }

    /// The transport, the address and the port for `glfs_set_volfile_server`.
    pub(super) fn arguments(&self) -> (&'static CStr, CString, i32) {
        match self {
            Self::Inet { host, port } if self.literal_family() == Some(Family::Ipv6) => {
                (c"tcp", uncut(host), i32::from(*port))
            }
            Self::Inet { host, port } => (c"tcp", host.clone(), i32::from(*port)),
            Self::Unix { path } => (c"unix", uncut(path), 0),
        }
    }
}

/// Protects an address with colons. Gluster 11 takes what follows the last colon for a port, and would call
/// `[fd00::5]:7` for `fd00::5:7`. If nothing follows, the port's own argument counts.
fn uncut(address: &CStr) -> CString {
    // libgfapi has no call that tells its version, and this function is new in Gluster 11.
    // SAFETY: the name is a C string, and the result is only compared.
    let is_cut = || !unsafe { libc::dlsym(libc::RTLD_DEFAULT, c"glfs_openat".as_ptr()) }.is_null();
    if address.to_bytes().contains(&b':') && is_cut() {
        return CString::new([address.to_bytes(), b":"].concat()).unwrap_or_default();
    }
    address.to_owned()
}
