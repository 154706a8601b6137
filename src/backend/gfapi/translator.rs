// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Loads our two additions to Gluster's client from `packaging/gluster`, each regardless of the other. Both
//! depend on the internal structures of libglusterfs, so their names have that library's build ID.
//!
//! One is our build of the replicate translator. Its SONAME is the path of the distribution's translator.
//! libglusterfs opens that path with `dlopen`, which first looks for a loaded object of that name.
//!
//! The other has the hooks for volumes of any type. They let concurrent zerofills share a descriptor, report
//! new graphs, count the clients of a file, compare replicas, and search all fragments for data
//! (`client-hooks.c`). And they keep the lookups of a shard apart from its creation (`shard-hooks.c`).

use std::ffi::{CStr, CString, OsStr, c_int, c_void};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::ptr::{self, NonNull};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::gate::report_new_graph;
use crate::host::{Mutex, qemu};

/// Where `qemu-block-rs-auto` puts the files, below the directory of libglusterfs.
const REBUILT: &str = "qemu-block-rs/gluster";

/// The result of the last attempt to load a file; the error is a clause for a message.
type Attempt = Mutex<Option<Result<(), String>>>;

static TRANSLATOR: Attempt = Mutex::new(None);
static HOOKS: Attempt = Mutex::new(None);

/// Spares requests the lock of `HOOKS`.
static HAS_HOOKS: AtomicBool = AtomicBool::new(false);

/// `qbr_doubts` of `shortcuts.c`.
static DOUBTS: OnceLock<&AtomicU64> = OnceLock::new();

/// Loads the files that are not yet loaded, for the rest of the process. Call it before `glfs_new`.
// DIVERGES: the client records that a brick has missed a write before the write returns. With the C driver a
// brick that returns can destroy flushed data. Test: `a_returning_brick_destroys_nothing`.
pub(super) fn load() {
    attempt(&TRANSLATOR, load_translator);
    attempt(&HOOKS, load_hooks);
}

fn attempt(last: &Attempt, load: impl FnOnce() -> Result<(), String>) {
    let mut last = last.lock();
    if *last != Some(Ok(())) {
        *last = Some(load());
    }
}

/// Whether all clients of the process have the hooks. That says nothing about their replicate translator.
pub(super) fn has_hooks() -> bool {
    HAS_HOOKS.load(Ordering::Acquire)
}

/// Logs why the hooks are missing, once in the process. Call it when a client has connected.
pub(super) fn warn_of_missing_hooks() {
    static HAS_WARNED: AtomicBool = AtomicBool::new(false);
    let Some(Err(reason)) = HOOKS.lock().clone() else { return };
    // A program with another implementation of libgfapi has nothing to hook.
    if loaded_objects().iter().any(Object::is_libglusterfs) && !HAS_WARNED.swap(true, Ordering::Relaxed) {
        qemu::report_warning(&format!(
            "gluster: without our hooks a change of a volume may crash this process, and writers with \
             QEMU's driver go unnoticed: {reason}"
        ));
    }
}

/// Why a client has the distribution's translator, as a clause.
pub(super) fn why_unused() -> String {
    let error = TRANSLATOR.lock().clone().and_then(Result::err);
    error.unwrap_or_else(|| "the process had loaded Gluster's own translator first".to_owned())
}

/// The file of `part` that fits the libglusterfs in memory. An update may have replaced the library on the
/// disk.
fn find(part: &str) -> Result<PathBuf, String> {
    let objects = loaded_objects();
    let library = objects.iter().find(|object| object.is_libglusterfs());
    let Some(Object { path, build_id: Some(id), .. }) = library else {
        return Err("libglusterfs has no build ID".to_owned());
    };
    let name = format!("qbr-{part}-{id}.so");
    let own = objects.iter().find(|object| object.has_this_code).and_then(Object::real_path);
    let places = own.map(|own| own.with_file_name(&name)).into_iter();
    let places: Vec<PathBuf> = places.chain([path.with_file_name(REBUILT).join(&name)]).collect();
    places.iter().find(|place| place.exists()).cloned().ok_or_else(|| {
        let directories = places.iter().filter_map(|place| place.parent()).map(Path::to_string_lossy);
        format!("there is no {name} in {}", directories.collect::<Vec<_>>().join(" or "))
    })
}

/// Returns a handle of `dlopen`, which is never closed.
fn open(path: PathBuf) -> Result<NonNull<c_void>, String> {
    let path = CString::new(path.into_os_string().into_vec()).map_err(|error| error.to_string())?;
    // SAFETY: the path is a C string. The file is trusted like the module beside it, and has no constructors.
    let handle = unsafe { libc::dlopen(path.as_ptr(), libc::RTLD_NOW | libc::RTLD_LOCAL) };
    NonNull::new(handle).ok_or_else(loader_error)
}

/// Why this thread's last `dlopen` or `dlsym` has failed.
fn loader_error() -> String {
    // SAFETY: the call has no preconditions.
    let error = unsafe { libc::dlerror() };
    if error.is_null() {
        return "the dynamic loader names no reason".to_owned();
    }
    // SAFETY: it is a C string, valid until this thread's next such call.
    unsafe { CStr::from_ptr(error) }.to_string_lossy().into_owned()
}

fn load_translator() -> Result<(), String> {
    let file = open(find("replicate")?)?;
    // SAFETY: the handle is open, and the name is a C string.
    if let Some(symbol) = NonNull::new(unsafe { libc::dlsym(file.as_ptr(), c"qbr_doubts".as_ptr()) }) {
        // SAFETY: `shortcuts.c` defines an aligned `uint64_t`, and changes it atomically. The file is never
        // unloaded.
        DOUBTS.get_or_init(|| unsafe { AtomicU64::from_ptr(symbol.as_ptr().cast()) });
    }
    Ok(())
}

/// Counts the stable writes that a replica may not have synced; `None` unless clients use our translator.
pub(super) fn doubts() -> Option<u64> {
    Some(DOUBTS.get()?.load(Ordering::SeqCst)).filter(|count| *count > 0)
}

/// Only for [`attempt`]: hooks that are put in place twice would call themselves.
fn load_hooks() -> Result<(), String> {
    type Report = extern "C" fn(u64);
    type Hook = unsafe extern "C" fn(Report) -> c_int;
    let file = open(find("hooks")?)?;
    // SAFETY: the handle is open, and the name is a C string.
    let symbol = unsafe { libc::dlsym(file.as_ptr(), c"qbr_hook_translators".as_ptr()) };
    #[expect(clippy::disallowed_methods, reason = "no cast leads to a pointer to a function")]
    // SAFETY: `client-hooks.c` defines the function with that type, and null becomes `None`.
    let hook = unsafe { std::mem::transmute::<*mut c_void, Option<Hook>>(symbol) };
    let hook = hook.ok_or_else(loader_error)?;
    // SAFETY: `attempt` repeats no success. The callback stays valid, as QEMU never unloads a module.
    if unsafe { hook(report_new_graph) } == 0 {
        return Err(loader_error());
    }
    HAS_HOOKS.store(true, Ordering::Release);
    Ok(())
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
    fn is_libglusterfs(&self) -> bool {
        self.path.ends_with("libglusterfs.so.0")
    }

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
            object.has_this_code |= segment.contains(&ptr::from_ref(&TRANSLATOR).addr());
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
