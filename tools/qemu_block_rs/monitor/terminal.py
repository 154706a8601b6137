# SPDX-License-Identifier: GPL-2.0-or-later
"""The full screen of `top`: frames out, keys in."""

import contextlib
import os
import select
import signal
import termios
import tty
from collections.abc import Iterator

# The alternate screen, without a cursor. A line that is too long is cut, also if it has characters of double
# width.
ENTER, LEAVE = "\x1b[?1049h\x1b[?25l\x1b[?7l", "\x1b[?7h\x1b[?25h\x1b[?1049l"
CLEAR = "\x1b[H\x1b[J"
ENDINGS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


class Terminal:
    """Standard output, and standard input if that is a terminal too. `woken`: a descriptor that becomes
    readable with each signal."""

    def __init__(self, woken: int) -> None:
        self._woken, self._settings = woken, termios.tcgetattr(0) if os.isatty(0) else None

    def enter(self) -> None:
        if self._settings:
            tty.setcbreak(0, termios.TCSANOW)
        print(end=ENTER, flush=True)

    def leave(self) -> None:
        with contextlib.suppress(OSError, termios.error):
            print(end=LEAVE, flush=True)
            if self._settings:
                termios.tcsetattr(0, termios.TCSANOW, self._settings)

    def show(self, lines: list[str]) -> None:
        print(CLEAR + "\n".join(lines), end="", flush=True)

    def wait(self, seconds: float) -> str:
        """The keys that come within that time; "q" if the command is to end. A new size of the window ends
        the wait, too."""
        ready = select.select([self._woken, *([0] if self._settings else [])], [], [], seconds)[0]
        signals = os.read(self._woken, 64) if self._woken in ready else b""
        if any(number in signals for number in ENDINGS):
            return "q"
        if signal.SIGTSTP in signals:
            self.leave()
            os.kill(os.getpid(), signal.SIGSTOP)
            self.enter()
        return (os.read(0, 64).decode(errors="replace") or "q") if 0 in ready else ""


@contextlib.contextmanager
def full_screen() -> Iterator[Terminal]:
    """The terminal is as before when the context ends. Signals are left to Terminal.wait() for the rest of
    the process's life."""
    woken, waker = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    signal.set_wakeup_fd(waker)
    numbers = (*ENDINGS, signal.SIGWINCH, signal.SIGTSTP)
    for number in numbers:
        signal.signal(number, lambda *_: None)

    def in_child() -> None:
        """A child's SIGTERM must not end the command."""
        signal.set_wakeup_fd(-1)
        for number in numbers:
            signal.signal(number, signal.SIG_DFL if number in ENDINGS else signal.SIG_IGN)

    os.register_at_fork(after_in_child=in_child)
    terminal = Terminal(woken)
    terminal.enter()
    try:
        yield terminal
    finally:
        terminal.leave()
