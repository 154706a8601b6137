# SPDX-License-Identifier: GPL-2.0-or-later
#
# The library for C programs, and with -Dqemu_source and -Dqemu_build the drop-in modules: block-DRIVER.so for a QEMU that
# somebody else has built. scripts/modules.sh fetches and configures the right QEMU source and then runs this.
# (Inside a QEMU tree this file plays no part: scripts/build/integrate.py adds the drivers to QEMU's own meson.build.)

project('qemu-block-rs', 'c',
        version: '0.8.0',
        license: 'GPL-2.0-or-later',
        meson_version: '>=1.0.1',
        # Optimisation and warnings of the adapters are those that QEMU compiles its own drivers with.
        default_options: ['buildtype=release', 'warning_level=0', 'werror=true', 'b_lundef=false'])

drivers = get_option('drivers')
qemu_source = get_option('qemu_source')
qemu_build = get_option('qemu_build')
if (qemu_source == '') != (qemu_build == '')
  error('the modules need both -Dqemu_source=DIRECTORY and -Dqemu_build=DIRECTORY')
endif
modules = qemu_source == '' ? [] : drivers
is_optimised = get_option('optimization') not in ['0', 'g']
# The project's scripts then install nothing, and write only to meson's build directory.
script_environment = {'QBR_BUILD': meson.current_build_dir() / 'scripts', 'QBR_NO_INSTALL': '1', 'QBR_NO_ROOT': '1'}

module_dir = get_option('module_dir')
if module_dir == ''
  module_dir = get_option('prefix') / get_option('libdir') / 'qemu'
  if modules.length() > 0
    qemu_module_dir = run_command('sed', '-n', 's/^#define CONFIG_QEMU_MODDIR "\\(.*\\)"/\\1/p', qemu_build / 'config-host.h',
                                  check: true).stdout().strip()
    if qemu_module_dir.startswith(get_option('prefix') / '')
      module_dir = qemu_module_dir
    elif not get_option('modules_only')
      warning('QEMU looks for modules in @0@, which is outside the prefix. Set QEMU_MODULE_DIR=@1@ for QEMU, or give -Dmodule_dir'
              .format(qemu_module_dir, module_dir))
    endif
  endif
endif
summary({'drivers': drivers,
         'modules': modules.length() > 0 ? module_dir : 'none; they need -Dqemu_source and -Dqemu_build'})

# For the modules that a distribution's QEMU never looks for. It is the same for every build of QEMU.
shared_module('qbr-loader', 'adapter/qbr-loader.c',
              name_prefix: '',
              c_args: ['-O2', '-Wall', '-Wextra', '-Wno-unused-parameter', '-fstack-protector-strong'],
              gnu_symbol_visibility: 'hidden',
              link_args: ['-Wl,-z,now', '-Wl,-z,relro'],
              install: true,
              install_dir: module_dir)

if drivers.length() == 0
  subdir_done()
endif

if modules.length() > 0
  qemu_cflags = run_command(find_program('python3'), files('scripts/build/qemu-cflags.py'), qemu_build,
                            check: true).stdout().strip().split('\n')
  # The names of source files in messages don't tell where it was built.
  qemu_cflags += ['-ffile-prefix-map=' + meson.current_source_dir() + '=qemu-block-rs',
                  '-ffile-prefix-map=' + qemu_build + '=qemu', '-ffile-prefix-map=' + qemu_source + '=qemu']
  our_cflags = qemu_cflags + ['-Wextra', '-Wno-unused-parameter', '-Wno-sign-compare', '-Wno-missing-field-initializers']
  stamp = static_library('module-common', files(qemu_source / 'module-common.c'), c_args: qemu_cflags, pic: true)
  # scripts/modules.sh runs it in the installed QEMU.
  shared_module('layout', 'adapter/qbr-probe.c', name_prefix: '', name_suffix: 'probe', c_args: our_cflags)
  # What has to compile before a driver's module is linked.
  checks = {}
  if 'quorum' in modules
    checks += {'quorum': static_library('nbd-state', 'adapter/qbr-nbd-state.c', c_args: qemu_cflags + ['-w', '-O0'])}
  endif
endif

# The Rust archive, and the header it comes with.
if get_option('archive') != ''
  archive = custom_target('archive',
                          input: files(get_option('archive')),
                          output: 'libqemu_block_rs.a',
                          command: ['cp', '@INPUT@', '@OUTPUT@'],
                          install: true,
                          install_dir: get_option('libdir'))
elif meson.is_cross_build()
  error('a cross build needs -Darchive=FILE, with a libqemu_block_rs.a for the target')
else
  find_program('cargo')
  archive = custom_target('archive',
                          output: 'libqemu_block_rs.a',
                          command: [files('scripts/build/archive.sh'), is_optimised ? [] : '--dev', '@OUTPUT@', '@DEPFILE@'],
                          env: script_environment + {'QBR_FEATURES': ','.join(drivers),
                                                     'CARGO_PROFILE_RELEASE_DEBUG': get_option('debug').to_string()},
                          depfile: 'archive.d',
                          depend_files: ['Cargo.toml', 'Cargo.lock'],
                          console: true,
                          install: true,
                          install_dir: get_option('libdir'))
endif
headers = include_directories('include', 'adapter')
qemu_block_rs = declare_dependency(include_directories: headers, link_with: archive, dependencies: dependency('threads'))

libraries = {}
libs = []
services = {'rbd': ['adapter/qbr-image.c'],
            'quorum': ['adapter/qbr-child.c', 'adapter/qbr-quorum.c'],
            'replication': ['adapter/qbr-child.c', 'adapter/qbr-replication.c']}
if 'gluster' in drivers
  libraries += {'gluster': [dependency('glusterfs-api')]}
  libs += '-lgfapi'
endif
if 'rbd' in drivers
  libraries += {'rbd': [meson.get_compiler('c').find_library('rados')]}
  libs += '-lrados'
endif

# Only the two symbols that QEMU looks for in a module are visible; what the archive holds is kept to itself, and
# what the module's own driver does not reach is dropped.
link_args = [
  '-Wl,--exclude-libs,ALL',
  '-Wl,--gc-sections',
  '-Wl,-z,now',
  '-Wl,-z,relro',
  '-Wl,-z,noexecstack',
  '-Wl,--allow-shlib-undefined',
]
# Panic messages name file and line without it, and it is many times the size of the rest.
if not get_option('debug')
  link_args += '-Wl,--strip-debug'
endif
# `qemu-block-rs status` reads it, also from the module that a VM has loaded before an update.
if get_option('package_version') != ''
  link_args += ['-Xlinker', '--package-metadata={"type":"deb","name":"qemu-block-rs","version":"@0@"}'.format(get_option('package_version'))]
endif

foreach driver : modules
  shared_module('block-' + driver,
                files('adapter' / driver + '.c', 'adapter/qbr-host.c', services.get(driver, [])),
                name_prefix: '',
                implicit_include_directories: false,
                c_args: our_cflags,
                gnu_symbol_visibility: 'hidden',
                objects: stamp.extract_all_objects(recursive: false),
                dependencies: [qemu_block_rs, libraries.get(driver, [])],
                link_args: link_args,
                link_depends: checks.get(driver, []),
                install: true,
                install_dir: module_dir)
endforeach

# The gluster driver looks for its hooks and its translator beside its module. scripts/modules.sh builds them by itself.
gluster_files = []
foreach name : ['lib.sh', 'make-hooks', 'make-patch', 'make-translator', 'client-hooks.c', 'shard-hooks.c',
                'missed-writes.c', 'shortcuts.c', 'shortcuts.h', 'stack-flag.h']
  gluster_files += files('packaging/gluster' / name)
endforeach
if 'gluster' in drivers and get_option('gluster_source') != ''
  gluster_source = meson.current_source_dir() / get_option('gluster_source')
  gluster_parts = ['hooks', 'translator']
  patch = run_command('packaging/gluster/make-patch', gluster_source, check: false)
  # Any other failure ends the build of the translator.
  if patch.returncode() == 3
    warning('without our translator, replicated Gluster volumes are only partly protected:', patch.stderr().strip())
    gluster_parts = ['hooks']
  endif
  foreach part : gluster_parts
    make = files('packaging/gluster/make-' + part)
    custom_target('gluster-' + part,
                  output: run_command(make, '--name', check: true).stdout().strip(),
                  command: [make, gluster_source, '@OUTDIR@'],
                  depend_files: gluster_files,
                  install: true,
                  install_dir: module_dir)
  endforeach
elif 'gluster' in modules and not get_option('modules_only')
  warning('without -Dgluster_source, Gluster volumes are only partly protected (docs/gluster.md)')
endif

if get_option('modules_only')
  subdir_done()
endif

# For programs that call the archive, and for QEMU trees that get the drivers from it: scripts/build/integrate.py finds the rest
# beside itself.
data = get_option('datadir') / 'qemu-block-rs'
install_headers('include/qemu-block-rs.h', 'adapter/qbr-host.h', subdir: 'qemu-block-rs')
install_data('include/qemu-block-rs.h', install_dir: data / 'include')
install_subdir('adapter', install_dir: data)
install_data('scripts/build/integrate.py', install_dir: data / 'scripts/build', install_mode: 'rwxr-xr-x')
install_data(gluster_files, install_dir: data / 'packaging/gluster')
pc_template = files('packaging/qemu-block-rs.pc.in')
pc = {'name': 'qemu-block-rs', 'description': 'Block drivers for QEMU in Rust (@0@)'.format(', '.join(drivers)),
      'version': meson.project_version(), 'prefix': get_option('prefix'), 'libs': ' '.join(libs + ['-lpthread', '-ldl', '-lm'])}
foreach directory : ['libdir', 'includedir', 'datadir']
  # An absolute directory replaces the prefix.
  pc += {directory: '${prefix}' / get_option(directory)}
endforeach
configure_file(input: pc_template, output: 'qemu-block-rs.pc', configuration: pc,
               install_dir: get_option('libdir') / 'pkgconfig')

subdir('tests/abi/library')
