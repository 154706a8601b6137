// SPDX-License-Identifier: GPL-2.0-or-later
// Copyright (c) 2026 The qemu-block-rs authors

//! Generates the raw declarations of the C libraries and of the host services, and compiles the one file in
//! C++.
#![expect(
    clippy::expect_used,
    clippy::panic,
    clippy::print_stderr,
    reason = "a build script that can't go on stops with a message"
)]

use std::env;
use std::path::PathBuf;
use std::process::Command;

/// Oldest libgfapi with the five-argument completion callback and the 6.0 symbol versions.
const MIN_GFAPI: &str = "7.6";

fn main() {
    let out = PathBuf::from(env::var_os("OUT_DIR").expect("cargo sets OUT_DIR"));
    println!("cargo:rerun-if-changed=adapter/qbr-host.h");
    println!("cargo:rustc-check-cfg=cfg(loom)");
    println!("cargo:rustc-check-cfg=cfg(luks)");
    println!("cargo:rustc-check-cfg=cfg(search)");
    // Cargo shows it only if this fails, and bindgen's own message doesn't say where libclang comes from.
    eprintln!("The headers of C are read by libclang; if it isn't found: apt-get install libclang-dev");

    builder()
        .header("adapter/qbr-host.h")
        // The services are linked from the adapter in the same module.
        .clang_arg("-DQBR_HOST_API=")
        .allowlist_file(".*/qbr-host\\.h")
        .derive_default(true)
        .prepend_enum_name(false)
        .blocklist_type("iovec")
        .raw_line("use libc::iovec;")
        .generate()
        .unwrap_or_else(|error| panic!("adapter/qbr-host.h can't be read: {error}"))
        .write_to_file(out.join("host.rs"))
        .expect("OUT_DIR is writable");

    if env::var_os("CARGO_FEATURE_GLUSTER").is_some() {
        gluster(&out);
    }
    if env::var_os("CARGO_FEATURE_RBD").is_some() {
        rbd(&out);
        rados_cxx(&out);
        luks(&out);
    }
}

/// The part of librados that the rbd driver calls. It has no .pc file; its header and library are in the
/// default places.
fn rbd(out: &std::path::Path) {
    let mut builder =
        builder().header("src/backend/rados/cxx.h").allowlist_function("qbr_(sparse_read|payload)_.*");
    for function in [
        "create",
        "shutdown",
        "connect",
        "conf_read_file",
        "conf_parse_argv",
        "conf_set",
        "conf_get",
        "get_instance_id",
        "get_min_compatible_osd",
        "blocklist_add",
        "wait_for_latest_osdmap",
        "buffer_free",
        "ioctx_create2?",
        "ioctx_destroy",
        "ioctx_get_id",
        "ioctx_get_pool_name",
        "ioctx_set_namespace",
        "ioctx_snap_set_read",
        "ioctx_selfmanaged_snap_set_write_ctx",
        "ioctx_selfmanaged_snap_rollback",
        "set_pool_full_try",
        "aio_cancel",
        "aio_create_completion2",
        "aio_get_return_value",
        "aio_get_version",
        "aio_is_complete",
        "aio_release",
        "aio_read",
        "aio_write",
        "aio_write_full",
        "aio_remove",
        "aio_stat",
        "aio_notify",
        "aio_ioctx_selfmanaged_snap_(create|remove)",
        "aio_(read|write)_op_operate",
        "create_(read|write)_op",
        "release_(read|write)_op",
        "read_op_(assert_exists|checksum|exec|read)",
        "write_op_(append|assert_version|assert_exists|cmpext|create|write|write_full|writesame|\
         zero|truncate|remove|exec|set_alloc_hint2)",
        "cluster_fsid",
        "pool_list",
        "pool_reverse_lookup",
        "mon_command",
        "watch3",
        "watch_check",
        "watch_flush",
        "unwatch2",
        "notify_ack",
    ] {
        builder = builder.allowlist_function(format!("rados_{function}"));
    }
    builder
        .allowlist_var(
            "LIBRADOS_(ALLOC_HINT_FLAG_(IN)?COMPRESSIBLE|CREATE_(EXCLUSIVE|IDEMPOTENT)|\
         OPERATION_((BALANCE|LOCALIZE)_READS|FULL_TRY|ORDER_READS_WRITES))",
        )
        .blocklist_type("timespec|timeval|__time_t|__suseconds_t|__syscall_slong_t|time_t")
        .raw_line("use libc::time_t;")
        .generate()
        .unwrap_or_else(|error| missing("rbd", "librados", "librados-dev", &error))
        .write_to_file(out.join("rados.rs"))
        .expect("OUT_DIR is writable");
    println!("cargo:rustc-link-lib=dylib=rados");
}

/// Compiles the wrapper of librados' C++ API so that it needs no library to be linked or loaded: all its C++
/// imports are weak.
fn rados_cxx(out: &std::path::Path) {
    const SOURCE: &str = "src/backend/rados/cxx.cc";
    println!("cargo:rerun-if-changed={SOURCE}\ncargo:rerun-if-changed=src/backend/rados/cxx.h");
    let object = out.join("cxx.o");
    let run = |command: &mut Command| match command.output() {
        Ok(output) if output.status.success() => String::from_utf8_lossy(&output.stdout).into_owned(),
        failed => {
            let error = failed.map_or_else(
                |error| error.to_string(),
                |output| String::from_utf8_lossy(&output.stderr).into_owned(),
            );
            missing(
                "rbd",
                "the C++ API of librados",
                "g++ binutils libradospp-dev",
                &format!("{command:?}: {error}"),
            )
        }
    };
    let mut build = cc::Build::new();
    build.cpp(true).opt_level(2).debug(false).warnings(false);
    let compiler = build.get_compiler();
    // The compiler knows the binutils of its target.
    let tool = |name: &str| {
        let variable = name.to_uppercase();
        println!("cargo:rerun-if-env-changed={variable}");
        let words = env::var(variable)
            .unwrap_or_else(|_| run(compiler.to_command().arg(format!("-print-prog-name={name}"))));
        let mut words = words.split_whitespace();
        let mut command = Command::new(words.next().unwrap_or(name));
        command.args(words);
        command
    };
    let compile = |imports: &str| {
        run(compiler
            .to_command()
            .args(["-std=c++20", "-fPIC", "-fno-lto", "-ffunction-sections", "-c", SOURCE, "-o"])
            .arg(&object)
            .arg(format!("-DQBR_IMPORTS={imports}")));
    };
    compile("");
    let symbols = run(tool("nm").arg("-u").arg(&object));
    let imports = symbols.lines().filter_map(|line| line.trim().strip_prefix("U "));
    let imports =
        imports.filter(|name| ["_Z", "__cxa_", "__gxx_"].iter().any(|prefix| name.starts_with(prefix)));
    compile(&imports.map(|name| ["X(", name, ")"].concat()).collect::<String>());
    // The headers define a static string that nobody uses. Its constructor would run in every program,
    // without the check of the imports.
    run(tool("objcopy").arg("--remove-section=.init_array").arg(&object));
    run(build.get_archiver().arg("crsD").arg(out.join("librados_cxx.a")).arg(&object));
    println!("cargo:rustc-link-search=native={}\ncargo:rustc-link-lib=static=rados_cxx", out.display());
}

/// The parts of libcryptsetup and of OpenSSL's libcrypto by which the rbd driver reads encrypted images. They
/// are loaded when the first such image is opened, so that nobody else needs them. Without their headers
/// `cfg(luks)` is not set, and encryption is refused.
fn luks(out: &std::path::Path) {
    let find = |name, version| {
        pkg_config::Config::new().atleast_version(version).cargo_metadata(false).probe(name).ok()
    };
    let (Some(cryptsetup), Some(crypto)) = (find("libcryptsetup", "2.4"), find("libcrypto", "3.0")) else {
        println!(
            "cargo:warning=no libcryptsetup 2.4 or OpenSSL 3: the rbd driver will refuse encrypted images"
        );
        // Cargo would go on without them when they have been installed.
        let asked = Command::new("pkg-config").args(["--variable", "pc_path", "pkg-config"]).output();
        let folders = asked.map(|found| String::from_utf8_lossy(&found.stdout).trim().to_owned());
        for folder in
            folders.unwrap_or_default().split(':').filter(|folder| std::path::Path::new(folder).is_dir())
        {
            println!("cargo:rerun-if-changed={folder}");
        }
        return;
    };
    let libraries = [
        (
            cryptsetup,
            "Cryptsetup",
            "libcryptsetup.h",
            "cryptsetup.rs",
            "crypt_(init|free|load|format|get_(type|cipher|cipher_mode|data_offset|sector_size|\
             volume_key_size)|keyslot_(max|status|area|add_by_volume_key)|set_log_callback|\
             volume_key_get|persistent_flags_get)",
            "CRYPT_(LUKS1|LUKS2|ANY_SLOT|SLOT_INACTIVE|FLAGS_REQUIREMENTS)|crypt_params_luks[12]",
        ),
        (
            crypto,
            "Crypto",
            "openssl/evp.h",
            "crypto.rs",
            "EVP_(aes_(128|256)_xts|CIPHER_CTX_(new|free|copy)|CipherInit_ex|CipherUpdate|DecodeBlock)",
            "",
        ),
    ];
    for (library, name, header, file, functions, others) in libraries {
        let mut builder = builder().header_contents(file, &format!("#include <{header}>\n"));
        for path in &library.include_paths {
            builder = builder.clang_arg(format!("-I{}", path.display()));
        }
        builder
            .allowlist_function(functions)
            .allowlist_item(others)
            .prepend_enum_name(false)
            .dynamic_library_name(name)
            .dynamic_link_require_all(true)
            .generate()
            .expect("the headers of libcryptsetup and OpenSSL can be read by libclang")
            .write_to_file(out.join(file))
            .expect("OUT_DIR is writable");
    }
    println!("cargo:rustc-cfg=luks");
}

/// The part of libgfapi that the gluster driver calls.
fn gluster(out: &std::path::Path) {
    let library = pkg_config::Config::new()
        .atleast_version(MIN_GFAPI)
        .cargo_metadata(false)
        .probe("glusterfs-api")
        .unwrap_or_else(|error| missing("gluster", "libgfapi", "libglusterfs-dev", &error));
    let mut builder = builder().header_contents("gfapi.h", "#include <glusterfs/api/glfs.h>\n");
    for (key, value) in &library.defines {
        builder = match value {
            Some(value) => builder.clang_arg(format!("-D{key}={value}")),
            None => builder.clang_arg(format!("-D{key}")),
        };
    }
    for path in &library.include_paths {
        builder = builder.clang_arg(format!("-I{}", path.display()));
    }
    for function in [
        "new",
        "set_volfile_server",
        "set_logging",
        "set_xlator_option",
        "init",
        "fini",
        "open",
        "creat",
        "dup",
        "close",
        "unlink",
        "lseek",
        "stat",
        "fstat",
        "pread",
        "ftruncate",
        "fallocate",
        "zerofill",
        "preadv",
        "pwritev",
        "fsync",
        "discard",
        "readlink",
        "get_volfile",
        "posix_lock",
        "fd_set_lkowner",
        "fgetxattr",
        "flistxattr",
        "fsetxattr",
        "preadv_async",
        "pwritev_async",
        "fsync_async",
        "discard_async",
        "zerofill_async",
    ] {
        builder = builder.allowlist_function(format!("glfs_{function}"));
    }
    builder
        .blocklist_type("flock|iovec|stat|timespec|off_t|__off_t|ssize_t|size_t|mode_t")
        .raw_line("use libc::{flock, iovec, mode_t, off_t, stat};")
        .opaque_type("glfs_stat")
        .generate()
        .unwrap_or_else(|error| missing("gluster", "libgfapi", "libglusterfs-dev", &error))
        .write_to_file(out.join("gfapi.rs"))
        .expect("OUT_DIR is writable");
    // Only libgfapi itself: the other libraries that its .pc file names are its own affair.
    println!("cargo:rustc-link-lib=dylib=gfapi");
}

/// Ends with what to do about a library that a driver needs.
fn missing(driver: &str, library: &str, package: &str, error: &dyn std::fmt::Display) -> ! {
    let mut others = vec!["gluster", "quorum", "rbd", "replication"];
    others.retain(|name| *name != driver);
    panic!(
        "{error}\n\n\
        The {driver} driver needs {library}, and its headers can't be used: apt-get install {package}\n\
        To build without that driver: --no-default-features --features '{}'\n",
        others.join(" ")
    )
}

/// What all bindings have in common.
fn builder() -> bindgen::Builder {
    bindgen::Builder::default()
        .use_core()
        .layout_tests(true)
        .merge_extern_blocks(true)
        .wrap_unsafe_ops(true)
        .generate_comments(false)
        .formatter(bindgen::Formatter::None)
        .rust_edition(bindgen::RustEdition::Edition2024)
}
