// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Loads our own build of Gluster's replicate translator, with the fix of `packaging/gluster`.
//!
//! The file's SONAME is the path of the distribution's translator. libglusterfs opens that path with
//! `dlopen`, which first looks for a loaded object of that name. The translator depends on the library's
//! internal structures, so the file's name has the library's build ID.
//!
//! The file also has hooks for volumes of any type (`client-hooks.c`). They let concurrent zerofills share a
//! descriptor, and report new graphs and the other clients of a file that is written. On a dispersed volume
//! they keep the lookups of a shard apart from its creation (`disperse-hooks.c`).

use std::ffi::{CStr, CString, OsStr, c_int, c_void};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::ptr;
use std::sync::atomic::{AtomicBool, Ordering};

use super::gate::report_new_graph;
use super::state::report_other_client;
use crate::host::{Mutex, qemu};

/// Where `qemu-block-rs-auto` puts translators, below the directory of libglusterfs.
const REBUILT: &str = "qemu-block-rs/gluster";

/// The result of the last attempt; the error is a clause for a message.
static LOADED: Mutex<Option<Result<(), String>>> = Mutex::new(None);

static HAS_HOOKS: AtomicBool = AtomicBool::new(false);

/// Loads the translator for the rest of the process, unless that was done. Call it before `glfs_new`.
// DIVERGES: the client records that a brick has missed a write before the write returns. With the C driver a
// brick that returns can destroy flushed data. Test: `a_returning_brick_destroys_nothing`.
pub(super) fn load() {
    let mut loaded = LOADED.lock();
    if *loaded != Some(Ok(())) {
        *loaded = Some(find().and_then(open));
    }
}

/// Whether all clients of the process have the hooks.
pub(super) fn has_hooks() -> bool {
    HAS_HOOKS.load(Ordering::Acquire)
}

/// Why a client has the distribution's translator, as a clause.
pub(super) fn why_unused() -> String {
    let error = LOADED.lock().clone().and_then(Result::err);
    error.unwrap_or_else(|| "the process had loaded Gluster's own translator first".to_owned())
}

/// The translator that fits the libglusterfs in memory. An update may have replaced the library on the disk.
fn find() -> Result<PathBuf, String> {
    let objects = loaded_objects();
    let library = objects.iter().find(|object| object.path.ends_with("libglusterfs.so.0"));
    let Some(Object { path, build_id: Some(id), .. }) = library else {
        return Err("libglusterfs has no build ID".to_owned());
    };
    let name = format!("qbr-replicate-{id}.so");
    let own = objects.iter().find(|object| object.has_this_code).and_then(Object::real_path);
    let places = own.map(|own| own.with_file_name(&name)).into_iter();
    let places: Vec<PathBuf> = places.chain([path.with_file_name(REBUILT).join(&name)]).collect();
    places.iter().find(|place| place.exists()).cloned().ok_or_else(|| {
        let directories = places.iter().filter_map(|place| place.parent()).map(Path::to_string_lossy);
        format!("there is no {name} in {}", directories.collect::<Vec<_>>().join(" or "))
    })
}

fn open(path: PathBuf) -> Result<(), String> {
    let path = CString::new(path.into_os_string().into_vec()).map_err(|error| error.to_string())?;
    // SAFETY: the path is a C string. The file is trusted like the module beside it, and has no constructors.
    let translator = unsafe { libc::dlopen(path.as_ptr(), libc::RTLD_NOW | libc::RTLD_LOCAL) };
    if !translator.is_null() {
        // SAFETY: the handle is new, and is never closed.
        let hook = |name, report| unsafe { hook(translator, name, report) };
        if !hook(c"qbr_hook_graphs", report_new_graph) {
            qemu::report_warning(&format!(
                "gluster: a change of a volume may crash this process, as {} reports no new graphs; build it \
                 again",
                path.to_string_lossy()
            ));
        }
        HAS_HOOKS.store(hook(c"qbr_hook_clients", report_other_client), Ordering::Release);
        return Ok(());
    }
    // SAFETY: the call has no preconditions.
    let error = unsafe { libc::dlerror() };
    // SAFETY: after a failed `dlopen` it is a C string, valid until this thread's next such call.
    Err(unsafe { CStr::from_ptr(error) }.to_string_lossy().into_owned())
}

/// Calls the function `name` of `client-hooks.c`. Returns whether its hooks are in place.
///
/// # Safety
/// `translator` is a handle of `dlopen`, which stays open. Each name is passed only once.
unsafe fn hook(translator: *mut c_void, name: &CStr, report: extern "C" fn(u64)) -> bool {
    type Hook = unsafe extern "C" fn(extern "C" fn(u64)) -> c_int;
    // SAFETY: the caller's promise; the name is a C string.
    let symbol = unsafe { libc::dlsym(translator, name.as_ptr()) };
    #[expect(clippy::disallowed_methods, reason = "no cast leads to a pointer to a function")]
    // SAFETY: `client-hooks.c` defines the function with that type, and null becomes `None`.
    let hook = unsafe { std::mem::transmute::<*mut c_void, Option<Hook>>(symbol) };
    // SAFETY: it is called once. The callback stays valid, as QEMU never unloads a module.
    hook.is_some_and(|hook| unsafe { hook(report) } != 0)
}

/// The program, or one of its shared objects.
#[derive(Debug)]
struct Object {
    /// Empty for the program.
    path: PathBuf,
    /// In hexadecimal.
    build_id: Option<String>,
    has_this_code: bool,
}

impl Object {
    /// QEMU reaches a module through a link.
    fn real_path(&self) -> Option<PathBuf> {
        if self.path.as_os_str().is_empty() { std::env::current_exe() } else { self.path.canonicalize() }.ok()
    }
}

fn loaded_objects() -> Vec<Object> {
    let mut objects: Vec<Object> = Vec::new();
    // SAFETY: the callback gets the pointer only during the call.
    unsafe { libc::dl_iterate_phdr(Some(add_object), ptr::from_mut(&mut objects).cast()) };
    objects
}

/// The callback of `dl_iterate_phdr`; `objects` is a `Vec<Object>`.
unsafe extern "C" fn add_object(info: *mut libc::dl_phdr_info, _size: usize, objects: *mut c_void) -> c_int {
    // SAFETY: the C library passes a valid description.
    let info = unsafe { &*info };
    // SAFETY: the name is a C string.
    let name = unsafe { CStr::from_ptr(info.dlpi_name) };
    let path = PathBuf::from(OsStr::from_bytes(name.to_bytes()));
    let mut object = Object { path, build_id: None, has_this_code: false };
    for index in 0..usize::from(info.dlpi_phnum) {
        // SAFETY: the array has `dlpi_phnum` headers.
        let header = unsafe { info.dlpi_phdr.wrapping_add(index).read() };
        let start = usize::try_from(info.dlpi_addr.wrapping_add(header.p_vaddr)).unwrap_or(0);
        let segment = start..start.saturating_add(usize::try_from(header.p_memsz).unwrap_or(0));
        if header.p_type == libc::PT_LOAD {
            object.has_this_code |= segment.contains(&ptr::from_ref(&LOADED).addr());
        } else if header.p_type == libc::PT_NOTE && object.build_id.is_none() {
            // SAFETY: notes are mapped with their object, which stays loaded during the callback.
            let byte = |address| unsafe { ptr::with_exposed_provenance::<u8>(address).read() };
            object.build_id = build_id(&segment.map(byte).collect::<Vec<u8>>());
        }
    }
    // SAFETY: `loaded_objects` has passed its vector, and doesn't use it meanwhile.
    unsafe { &mut *objects.cast::<Vec<Object>>() }.push(object);
    0
}

/// The build ID in a segment of ELF notes.
fn build_id(mut notes: &[u8]) -> Option<String> {
    const NT_GNU_BUILD_ID: usize = 3;
    loop {
        let word = |at: usize| usize::try_from(u32::from_ne_bytes(*notes.get(at..)?.first_chunk()?)).ok();
        let (name_size, size, kind) = (word(0)?, word(4)?, word(8)?);
        let (name, rest) = notes.get(12..)?.split_at_checked(name_size.checked_next_multiple_of(4)?)?;
        if kind == NT_GNU_BUILD_ID && name == b"GNU\0" {
            return Some(
                rest.get(..size)?.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().concat(),
            );
        }
        notes = rest.get(size.checked_next_multiple_of(4)?..)?;
    }
}

#[cfg(test)]
mod tests {
    use super::build_id;

    fn note(name: &[u8], kind: u32, content: &[u8]) -> Vec<u8> {
        let sizes = [name.len(), content.len()].map(|size| u32::try_from(size).unwrap());
        let mut note = [sizes[0], sizes[1], kind].map(u32::to_ne_bytes).concat();
        for part in [name, content] {
            note.extend(part);
            note.resize(note.len().next_multiple_of(4), 0);
        }
        note
    }

    #[test]
    fn build_id_is_found_behind_other_notes_and_only_if_it_is_whole() {
        let notes =
            [note(b"Go\0", 3, b"x"), note(b"GNU\0", 1, b"abcde"), note(b"GNU\0", 3, b"\x0a\xbc\0\x01")];
        let notes = notes.concat();
        assert_eq!(build_id(&notes).as_deref(), Some("0abc0001"));
        assert!((0..notes.len()).all(|length| build_id(&notes[..length]).is_none()));
    }
}
