// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Opens, attaches and detaches the children of a node.

use std::ptr::{self, NonNull};

use super::child::Child;
use crate::host::error::HostError;
use crate::host::qemu::Bs;
use crate::host::text::c_text;
use crate::sys::host as raw;
use crate::sys::host::{BdrvChild, BlockDriverState, QDict};

impl Bs {
    /// Opens the node that `options` describe under `name`, as a child that holds data.
    ///
    /// # Errors
    /// The block layer's.
    ///
    /// # Safety
    /// The caller is in the main loop. `options` is a valid dictionary that nobody else uses during the call.
    pub unsafe fn open_child(self, options: NonNull<QDict>, name: &str) -> Result<Child, HostError> {
        child_or_error(|errp| {
            let name = c_text(name);
            // SAFETY: the caller's promise; the name lives until the call returns.
            unsafe {
                raw::qbr_host_child_open(
                    self.as_raw(),
                    options.as_ptr(),
                    name.as_ptr(),
                    raw::QBR_CHILD_DATA,
                    errp,
                )
            }
        })
    }

    /// Opens the node that `options` describe under "file", as the filtered child.
    ///
    /// # Errors
    /// The block layer's.
    ///
    /// # Safety
    /// As for [`Bs::open_child`].
    pub unsafe fn open_filtered(self, options: NonNull<QDict>) -> Result<Child, HostError> {
        child_or_error(|errp| {
            // SAFETY: the caller's promise.
            unsafe { raw::qbr_host_filtered_open(self.as_raw(), options.as_ptr(), errp) }
        })
    }

    /// Attaches a node as a child that holds data.
    ///
    /// # Errors
    /// The block layer's.
    ///
    /// # Safety
    /// `node` is valid, and the caller is the `.bdrv_add_child` callback.
    pub unsafe fn attach_child(
        self,
        node: NonNull<BlockDriverState>,
        name: &str,
    ) -> Result<Child, HostError> {
        child_or_error(|errp| {
            let name = c_text(name);
            // SAFETY: the caller's promise; the name lives until the call returns.
            unsafe {
                raw::qbr_host_child_attach(
                    self.as_raw(),
                    node.as_ptr(),
                    name.as_ptr(),
                    raw::QBR_CHILD_DATA,
                    errp,
                )
            }
        })
    }

    /// Detaches a child.
    ///
    /// # Safety
    /// The caller is the `.bdrv_del_child` or `.bdrv_add_child` callback, and the child is not used any more.
    pub unsafe fn detach_child(self, child: Child) {
        // SAFETY: the caller's promise.
        unsafe { raw::qbr_host_child_detach(self.as_raw(), child.as_raw()) }
    }

    /// Detaches children at close, or in an open that failed.
    ///
    /// # Safety
    /// The children are not used any more. The caller is in the main loop, and doesn't hold the graph lock.
    pub unsafe fn close_children(self, children: &[Child]) {
        let list = raw_children(children);
        // SAFETY: the caller's promise; the list lives until the call returns.
        unsafe { raw::qbr_host_children_close(self.as_raw(), list.as_ptr(), list.len()) }
    }
}

/// Calls a service that returns a child or sets an error.
fn child_or_error(service: impl FnOnce(*mut *mut raw::Error) -> *mut BdrvChild) -> Result<Child, HostError> {
    let mut error = ptr::null_mut();
    let child = service(&raw mut error);
    // SAFETY: the service passes the ownership of any error to its caller.
    let error = unsafe { HostError::from_raw(error) };
    // SAFETY: the service has attached the child.
    NonNull::new(child).map(|child| unsafe { Child::from_raw(child) }).ok_or(error)
}

/// The raw pointers of the children.
fn raw_children(children: &[Child]) -> Vec<*mut BdrvChild> {
    children.iter().map(|child| child.as_raw()).collect()
}

/// Adds the complete options of children to `target`, as the list "children".
///
/// # Safety
/// `target` is a valid dictionary that nobody else uses during the call.
pub unsafe fn gather_children_options(target: NonNull<QDict>, children: &[Child]) {
    let list = raw_children(children);
    // SAFETY: the caller's promise; the list lives until the call returns.
    unsafe { raw::qbr_host_children_options(target.as_ptr(), list.as_ptr(), list.len()) }
}
