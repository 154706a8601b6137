# SPDX-License-Identifier: GPL-2.0-or-later
#
# The host of the C tests as a library, and `meson test`.

host_sources = files('runner.c', '../check.c')
foreach name : ['child', 'coroutine', 'image', 'loop', 'message', 'node', 'options', 'qiov', 'quorum-node', 'replica']
  host_sources += files('../host' / name + '.c')
endforeach
host = static_library('qemu_block_rs_host', host_sources,
                      c_args: ['-D_GNU_SOURCE', '-DQBR_HOST_API=',
                               '-ffile-prefix-map=' + meson.project_source_root() + '=qemu-block-rs'],
                      include_directories: headers,
                      # A distribution's flags may bring new warnings. tests/abi/run.sh is strict.
                      override_options: ['werror=false'],
                      install: true)
install_headers('../host/host.h', '../host/child.h', '../host/replica.h', subdir: 'qemu-block-rs/host')
configure_file(input: pc_template,
               output: 'qemu-block-rs-host.pc',
               configuration: pc + {'name': 'qemu-block-rs-host',
                                    'description': 'The drivers of qemu-block-rs with a small block layer, for C tests',
                                    'libs': '-lqemu_block_rs_host ' + pc['libs']},
               install_dir: get_option('libdir') / 'pkgconfig')

# The fake librados needs it. It is no error, as the libraries don't.
if drivers.length() == 4 and not meson.get_compiler('c').check_header('xxhash.h')
  warning('`meson test` needs xxhash.h, which Debian has in libxxhash-dev')
endif

# One program has the tests of all drivers, so it needs an archive with all of them.
foreach driver : drivers
  if drivers.length() == 4
    test('abi-' + driver, find_program('../run.sh'),
         args: (is_optimised ? [] : ['--dev']) + ['-v', 'plain', '-d', driver],
         env: script_environment + {'QBR_ABI_ARCHIVE': archive.full_path()},
         depends: archive,
         timeout: 1800)
  else
    test('abi-' + driver, find_program('sh'),
         args: ['-c', 'echo "the C tests need all four drivers in -Ddrivers"; exit 77'])
  endif
endforeach
