# SPDX-License-Identifier: GPL-2.0-or-later
"""The commands of qemu-block-rs. `command.py` is their entry point. The package is private: nothing here is
an interface for other programs."""
