# SPDX-License-Identifier: GPL-2.0-or-later
"""qemu-block-rs quorum."""
