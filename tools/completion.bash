# shellcheck shell=bash
# SPDX-License-Identifier: GPL-2.0-or-later
# Bash's completion for qemu-block-rs. Options come from the command's own --help.

# The words that may follow these words of a command line, one in each line.
_qemu_block_rs_words() {
    local program=$1 command=${2:-} previous=${*: -1}
    case $#:$command:$previous in
    1:* | 2:help:*) "$program" --help | sed -n 's/^\(usage:\)\? *qemu-block-rs \([^ ]*\).*/\2/p' ;;
    2:quorum:*) "$program" quorum --help | sed -n 's/^    \([a-z]\+\) .*/\1/p' ;;
    *:top:--sort | *:top:-s) printf '%s\n' latency iops bandwidth name ;;
    *:check:--compare) printf '%s\n' newest all ;;
    *:enable:* | *:disable:*)
        printf '%s\n' gluster rbd
        [[ $current != -* ]] || "$program" "$command" --help | grep -o -e '--[a-z-]\+'
        ;;
    *:quorum:*) [[ $current != -* ]] || "$program" quorum "$3" --help | grep -o -e '--[a-z-]\+' ;;
    *)
        if [[ $current == -* ]]; then
            "$program" "$command" --help | grep -o -e '--[a-z-]\+'
        elif [[ $command == disk ]]; then
            # Any user can name a VM, so a name with characters that the shell interprets is not offered.
            "$program" top --once | sed '1,/^DISK /d; s/ .*//' |
                LC_ALL=C grep -x '[A-Za-z0-9_][A-Za-z0-9_.#/-]*'
        fi
        ;;
    esac
}

_qemu_block_rs() {
    local current=${COMP_WORDS[COMP_CWORD]} word
    COMPREPLY=()
    if [[ ${COMP_WORDS[1]} == run ]] && ((COMP_CWORD > 1)); then
        if declare -F _command_offset > /dev/null; then _command_offset 2; fi
        return
    fi
    while IFS= read -r word; do
        [[ $word != "$current"* ]] || COMPREPLY+=("$word")
    done < <(_qemu_block_rs_words "${COMP_WORDS[@]:0:COMP_CWORD}" 2> /dev/null | sort -u)
}

complete -o default -F _qemu_block_rs qemu-block-rs
