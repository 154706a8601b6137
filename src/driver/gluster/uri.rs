// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Gluster URIs: `gluster[+tcp|+unix]://[host[:port]]/volume/path[?socket=path]`.
//!
//! Only parses text. The rules are the same with every QEMU version, whichever URI library that version uses
//! (`block/gluster.c: qemu_gluster_parse_uri`).

/// The port of glusterd.
pub const DEFAULT_PORT: u16 = 24007;
/// The host of a URI that names none.
const DEFAULT_HOST: &[u8] = b"localhost";

/// The server that provides the volume's description (the volfile).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Server {
    /// Host name or address (IPv6 without brackets) and TCP port.
    Inet(Vec<u8>, u16),
    /// Path of a local glusterd's socket.
    Unix(Vec<u8>),
}

/// A parsed URI. All parts are decoded, not empty, and free of NULs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Uri {
    /// The server to ask.
    pub server: Server,
    /// Name of the volume.
    pub volume: Vec<u8>,
    /// Path of the image within the volume.
    pub path: Vec<u8>,
}

/// Why a text is not a Gluster URI.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum UriError {
    /// The scheme, which is the part before the first colon, is missing or unknown.
    #[error("the scheme must be gluster, gluster+tcp or gluster+unix")]
    Scheme,
    /// A percent sign without two hexadecimal digits, or an encoded NUL.
    #[error("a percent-encoded character is malformed")]
    Encoding,
    /// The port is not a number up to 65535.
    #[error("the port must be a number up to 65535")]
    Port,
    /// The brackets of the host don't match, or something other than a port follows them.
    #[error("the host is malformed")]
    Host,
    /// No volume.
    #[error("the volume is missing")]
    NoVolume,
    /// No path behind the volume.
    #[error("the path of the image within the volume is missing")]
    NoPath,
    /// A TCP URI has a query.
    #[error("parameters are allowed with gluster+unix only; write a '?' in a name as %3F")]
    Query,
    /// A `#`, which would end the name of the image.
    #[error("a fragment is not allowed; write a '#' in a name as %23")]
    Fragment,
    /// gluster+unix needs `?socket=`, and nothing else.
    #[error("gluster+unix takes exactly one parameter, socket=PATH")]
    Socket,
    /// gluster+unix with a host.
    #[error("gluster+unix takes no host")]
    UnixHost,
}

impl Uri {
    /// Parses a URI.
    ///
    /// # Errors
    /// The first fault in the URI.
    pub fn parse(text: &[u8]) -> Result<Self, UriError> {
        let (scheme, rest) = split_once(text, b':').ok_or(UriError::Scheme)?;
        let unix = match scheme {
            // The adapter registers gluster+rdma only in the versions of QEMU that have this alias.
            b"gluster" | b"gluster+tcp" | b"gluster+rdma" => false,
            b"gluster+unix" => true,
            _ => return Err(UriError::Scheme),
        };
        // DIVERGES: the C driver ignores a fragment and an empty query, so it creates `web#2` over the image
        // `web`.
        // Test: `name_with_a_separator_of_uris_never_leads_to_another_image`.
        if rest.contains(&b'#') {
            return Err(UriError::Fragment);
        }
        let (rest, query) = split_once(rest, b'?').map_or((rest, None), |(rest, query)| (rest, Some(query)));
        let (authority, path) = match rest.strip_prefix(b"//") {
            Some(rest) => {
                rest.iter().position(|&b| b == b'/').map_or((rest, &b""[..]), |at| rest.split_at(at))
            }
            None => (&b""[..], rest),
        };
        let (volume, path) = volume_and_path(&decode(path)?)?;
        let server = if unix {
            // DIVERGES: an empty host is no host, as documented; QEMU 10 refuses gluster+unix:///volume/path.
            // Test: `unix in the documented form`.
            if !authority.is_empty() {
                return Err(UriError::UnixHost);
            }
            Server::Unix(socket(query)?)
        } else {
            if query.is_some() {
                return Err(UriError::Query);
            }
            let (host, port) = host_and_port(authority)?;
            Server::Inet(host, port)
        };
        Ok(Self { server, volume, path })
    }
}

/// The URI of an image on a server with TCP.
pub(super) fn format(host: &[u8], port: u16, volume: &[u8], path: &[u8]) -> Vec<u8> {
    let (open, close) = if host.contains(&b':') { ("[", "]") } else { ("", "") };
    let (host, volume, path) = (encode(host, b":"), encode(volume, b""), encode(strip_slashes(path), b"/"));
    format!("gluster://{open}{host}{close}:{port}/{volume}/{path}").into_bytes()
}

/// A URI without a query, up to its last slash.
pub(super) fn directory(uri: &[u8]) -> &[u8] {
    let name = uri.rsplit(|&byte| byte == b'/').next().unwrap_or_default();
    uri.strip_suffix(name).unwrap_or_default()
}

/// Percent-encodes all but the unreserved characters of URIs, and those in `kept`.
fn encode(text: &[u8], kept: &[u8]) -> String {
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"-._~".contains(byte) || kept.contains(byte);
    text.iter()
        .map(|byte| if is_plain(byte) { char::from(*byte).into() } else { format!("%{byte:02X}") })
        .collect()
}

/// Splits at the first `separator`, which belongs to neither half.
fn split_once(text: &[u8], separator: u8) -> Option<(&[u8], &[u8])> {
    let at = text.iter().position(|&b| b == separator)?;
    let (before, rest) = text.split_at(at);
    Some((before, rest.get(1..).unwrap_or_default()))
}

/// Decodes percent-encoded characters.
fn decode(text: &[u8]) -> Result<Vec<u8>, UriError> {
    let mut decoded = Vec::with_capacity(text.len());
    let mut bytes = text.iter();
    while let Some(&byte) = bytes.next() {
        let byte = if byte == b'%' {
            let mut digit = || {
                let digit = char::from(*bytes.next()?).to_digit(16)?;
                u8::try_from(digit).ok()
            };
            match (digit(), digit()) {
                (Some(high), Some(low)) => high << 4 | low,
                _ => return Err(UriError::Encoding),
            }
        } else {
            byte
        };
        if byte == 0 {
            return Err(UriError::Encoding);
        }
        decoded.push(byte);
    }
    Ok(decoded)
}

/// Splits a path into the volume (the first component) and the rest, without leading slashes.
fn volume_and_path(path: &[u8]) -> Result<(Vec<u8>, Vec<u8>), UriError> {
    let path = strip_slashes(last_volume(path));
    if path.is_empty() {
        return Err(UriError::NoVolume);
    }
    let (volume, path) = split_once(path, b'/').ok_or(UriError::NoPath)?;
    let path = strip_slashes(path);
    if path.is_empty() {
        return Err(UriError::NoPath);
    }
    Ok((volume.to_vec(), path.to_vec()))
}

/// The end of `path` from the volume on, after dot segments have left other volumes. A relative backing file
/// may be on another volume: `/one/../other/base`. libgfapi resolves the dot segments within a volume.
fn last_volume(path: &[u8]) -> &[u8] {
    let (mut found, mut rest, mut depth) = (path, path, 0_usize);
    while let Some((segment, next)) = split_once(rest, b'/') {
        depth = match segment {
            b"" | b"." => depth,
            b".." => depth.saturating_sub(1),
            _ => depth.saturating_add(1),
        };
        rest = next;
        if depth == 0 {
            found = rest;
        }
    }
    found
}

/// A path without the slashes in front.
fn strip_slashes(path: &[u8]) -> &[u8] {
    let slashes = path.iter().take_while(|&&b| b == b'/').count();
    path.get(slashes..).unwrap_or_default()
}

/// Host and port, or their defaults.
fn host_and_port(authority: &[u8]) -> Result<(Vec<u8>, u16), UriError> {
    let host_port = match authority.iter().rposition(|&b| b == b'@') {
        Some(at) => authority.get(at.saturating_add(1)..).unwrap_or_default(),
        None => authority,
    };
    let (host, port) = match host_port.strip_prefix(b"[") {
        Some(rest) => {
            let (host, rest) = split_once(rest, b']').ok_or(UriError::Host)?;
            match rest.split_first() {
                None => (host, &b""[..]),
                Some((b':', port)) => (host, port),
                Some(_) => return Err(UriError::Host),
            }
        }
        None => split_once(host_port, b':').unwrap_or((host_port, b"")),
    };
    let port = match port {
        b"" => DEFAULT_PORT,
        // As in the C driver, 0 means that no port is given.
        port => match parse_port(port).ok_or(UriError::Port)? {
            0 => DEFAULT_PORT,
            port => port,
        },
    };
    // DIVERGES: gluster:///volume/path asks the local host, as with QEMU 7.2; QEMU 10 looks for a host with
    // no name. Test: `empty host asks the local host`.
    let host = if host.is_empty() { DEFAULT_HOST.to_vec() } else { decode(host)? };
    Ok((host, port))
}

/// A port number: decimal digits and nothing else.
#[must_use]
pub fn parse_port(text: &[u8]) -> Option<u16> {
    if text.is_empty() || !text.iter().all(u8::is_ascii_digit) {
        return None;
    }
    std::str::from_utf8(text).ok()?.parse().ok()
}

/// The value of `socket`, which must be the only parameter of the query. The last value counts.
fn socket(query: Option<&[u8]>) -> Result<Vec<u8>, UriError> {
    let mut socket = None;
    for parameter in query.unwrap_or_default().split(|&b| b == b'&').filter(|p| !p.is_empty()) {
        let (key, value) = split_once(parameter, b'=').ok_or(UriError::Socket)?;
        let value = decode(value)?;
        if decode(key)? != b"socket" || value.is_empty() {
            return Err(UriError::Socket);
        }
        socket = Some(value);
    }
    socket.ok_or(UriError::Socket)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn inet(host: &str, port: u16, volume: &str, path: &str) -> Result<Uri, UriError> {
        Ok(Uri { server: Server::Inet(host.into(), port), volume: volume.into(), path: path.into() })
    }

    fn unix(socket: &str, volume: &str, path: &str) -> Result<Uri, UriError> {
        Ok(Uri { server: Server::Unix(socket.into()), volume: volume.into(), path: path.into() })
    }

    fn parse(text: &str) -> Result<Uri, UriError> {
        Uri::parse(text.as_bytes())
    }

    #[test]
    fn parse_host_without_port_uses_the_default_port() {
        assert_eq!(parse("gluster://h/vol/a.img"), inet("h", 24007, "vol", "a.img"));
    }

    #[test]
    fn parse_tcp_with_port_and_folder() {
        assert_eq!(parse("gluster+tcp://h:1234/vol/dir/a.img"), inet("h", 1234, "vol", "dir/a.img"));
    }

    #[test]
    fn parse_port_zero_means_not_given() {
        assert_eq!(parse("gluster://h:0/vol/a"), inet("h", 24007, "vol", "a"));
        assert_eq!(parse("gluster://h:/vol/a"), inet("h", 24007, "vol", "a"));
    }

    #[test]
    fn parse_without_host_asks_the_local_host() {
        for text in ["gluster:/vol/a", "gluster:vol/a", "gluster:///vol/a"] {
            assert_eq!(parse(text), inet("localhost", 24007, "vol", "a"), "{text}");
        }
    }

    #[test]
    fn parse_ipv6_host_loses_its_brackets() {
        assert_eq!(parse("gluster://[::1]:1/vol/a"), inet("::1", 1, "vol", "a"));
        assert_eq!(parse("gluster://[::1]/vol/a"), inet("::1", 24007, "vol", "a"));
    }

    #[test]
    fn parse_of_bad_brackets_is_refused() {
        assert_eq!(parse("gluster://[::1/vol/a"), Err(UriError::Host));
        assert_eq!(parse("gluster://[::1]x/vol/a"), Err(UriError::Host));
    }

    #[test]
    fn parse_skips_slashes_around_the_volume() {
        assert_eq!(parse("gluster://h//vol///a"), inet("h", 24007, "vol", "a"));
    }

    #[test]
    fn parse_follows_dot_segments_to_another_volume() {
        assert_eq!(parse("gluster://h/one/dir/../../vol/a"), inet("h", 24007, "vol", "a"));
        assert_eq!(parse("gluster://h/./vol/dir/../a"), inet("h", 24007, "vol", "dir/../a"));
    }

    #[test]
    fn parse_takes_rdma_for_tcp_and_the_last_of_two_sockets() {
        assert_eq!(parse("gluster+rdma://h/vol/a"), inet("h", 24007, "vol", "a"));
        assert_eq!(parse("gluster+unix:///vol/a?socket=/x&socket=/y"), unix("/y", "vol", "a"));
    }

    #[test]
    fn parse_keeps_a_trailing_slash() {
        assert_eq!(parse("gluster://h/vol/x/"), inet("h", 24007, "vol", "x/"));
    }

    #[test]
    fn parse_accepts_a_raw_space() {
        assert_eq!(parse("gluster://h/vol/a b"), inet("h", 24007, "vol", "a b"));
    }

    #[test]
    fn parse_decodes_the_path() {
        assert_eq!(parse("gluster://h/vol/a%2fb%20c"), inet("h", 24007, "vol", "a/b c"));
    }

    #[test]
    fn parse_of_a_malformed_escape_is_refused() {
        for text in
            ["gluster://h/vol/a%zz", "gluster://h/vol/a%4", "gluster://h/vol/a%", "gluster://h/vol/%00"]
        {
            assert_eq!(parse(text), Err(UriError::Encoding), "{text}");
        }
    }

    #[test]
    fn parse_never_cuts_a_name_at_a_separator() {
        assert_eq!(parse("gluster://h/vol/a?"), Err(UriError::Query));
        for text in ["gluster://h/vol/a#2", "gluster://h/vol/a#", "gluster+unix:///vol/a?socket=/x#y"] {
            assert_eq!(parse(text), Err(UriError::Fragment), "{text}");
        }
        assert_eq!(parse("gluster://h/vol/a%232%3F"), inet("h", 24007, "vol", "a#2?"));
    }

    #[test]
    fn parse_of_inet_with_parameters_is_refused() {
        assert_eq!(parse("gluster://h/vol/a?x=y"), Err(UriError::Query));
    }

    #[test]
    fn parse_ignores_the_user() {
        assert_eq!(parse("gluster://user@h/vol/a"), inet("h", 24007, "vol", "a"));
    }

    #[test]
    fn parse_without_image_is_refused() {
        for text in ["gluster://h/vol", "gluster://h/vol/", "gluster://h/vol//"] {
            assert_eq!(parse(text), Err(UriError::NoPath), "{text}");
        }
        for text in ["gluster://h", "gluster://h/", "gluster:"] {
            assert_eq!(parse(text), Err(UriError::NoVolume), "{text}");
        }
    }

    #[test]
    fn parse_of_a_bad_port_is_refused() {
        for text in [
            "gluster://h:99999/vol/a",
            "gluster://h:abc/vol/a",
            "gluster://h:-1/vol/a",
            "gluster://h:+1/vol/a",
        ] {
            assert_eq!(parse(text), Err(UriError::Port), "{text}");
        }
    }

    #[test]
    fn parse_of_other_schemes_is_refused() {
        for text in ["GLUSTER://h/vol/a", "gluster+udp://h/vol/a", "file:/vol/a", "", "gluster"] {
            assert_eq!(parse(text), Err(UriError::Scheme), "{text}");
        }
    }

    #[test]
    fn parse_unix_in_the_documented_form() {
        assert_eq!(parse("gluster+unix:///vol/a?socket=/run/x.sock"), unix("/run/x.sock", "vol", "a"));
    }

    #[test]
    fn parse_unix_without_slashes() {
        assert_eq!(parse("gluster+unix:/vol/a?socket=/run/x.sock"), unix("/run/x.sock", "vol", "a"));
    }

    #[test]
    fn parse_unix_decodes_the_socket() {
        assert_eq!(parse("gluster+unix:///vol/a?socket=/run/a%20b"), unix("/run/a b", "vol", "a"));
    }

    #[test]
    fn parse_unix_with_anything_but_a_socket_is_refused() {
        for query in ["", "?", "?socket=", "?socket", "?foo=/x", "?socket=/x&a=b"] {
            let text = format!("gluster+unix:///vol/a{query}");
            assert_eq!(parse(&text), Err(UriError::Socket), "{text}");
        }
    }

    #[test]
    fn parse_unix_with_a_host_is_refused() {
        assert_eq!(parse("gluster+unix://h/vol/a?socket=/x"), Err(UriError::UnixHost));
    }

    proptest! {
        #[test]
        fn parse_of_anything_gives_parts_that_c_can_take(text: Vec<u8>) {
            let mut uri = b"gluster://h/".to_vec();
            uri.extend(text);
            if let Ok(uri) = Uri::parse(&uri) {
                prop_assert!(!uri.volume.is_empty() && !uri.path.is_empty());
                prop_assert!(
                    !uri.volume.contains(&0) && !uri.path.contains(&0) && !uri.volume.contains(&b'/')
                );
            }
        }

        #[test]
        fn parse_finds_an_encoded_path_again(path in proptest::collection::vec(1u8..=255, 1..40)) {
            prop_assume!(path[0] != b'/' && !path.windows(3).any(|part| part == b"../"));
            let encoded: String = path.iter().map(|b| format!("%{b:02x}")).collect();
            let uri = parse(&format!("gluster://h:7/v/{encoded}")).unwrap();
            prop_assert_eq!(&uri.path, &path);
            prop_assert_eq!(Uri::parse(&format(b"h", 7, b"v", &path)), Ok(uri));
        }
    }
}
