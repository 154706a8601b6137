# SPDX-License-Identifier: GPL-2.0-or-later
"""What is different with encrypted images: their headers, and what librbd reads where nobody has written."""

import ctypes
import functools
import os
import tempfile

import protocol
from model import Disk, EncryptedDisk

# What QEMU, the rbd tool and libcryptsetup call the formats, and the bytes of a sector.
FORMATS = {"luks": ("luks1", b"LUKS1", 512), "luks2": ("luks2", b"LUKS2", 4096)}
# The worker has a secret with this name and these bytes.
SECRET, PASSPHRASE = "key", b"correct horse"
# Enough for the first key slot.
HEADER = 512 << 10


class KeyDerivation(ctypes.Structure):
    """struct crypt_pbkdf_type."""

    _fields_ = [
        ("type", ctypes.c_char_p),
        ("hash", ctypes.c_char_p),
        ("time_ms", ctypes.c_uint32),
        ("iterations", ctypes.c_uint32),
        ("max_memory_kb", ctypes.c_uint32),
        ("parallel_threads", ctypes.c_uint32),
        ("flags", ctypes.c_uint32),
    ]


class Luks1(ctypes.Structure):
    """struct crypt_params_luks1."""

    _fields_ = [
        ("hash", ctypes.c_char_p),
        ("data_alignment", ctypes.c_size_t),
        ("data_device", ctypes.c_char_p),
    ]


class Luks2(ctypes.Structure):
    """struct crypt_params_luks2."""

    _fields_ = [
        ("pbkdf", ctypes.POINTER(KeyDerivation)),
        ("integrity", ctypes.c_char_p),
        ("integrity_params", ctypes.c_void_p),
        ("data_alignment", ctypes.c_size_t),
        ("data_device", ctypes.c_char_p),
        ("sector_size", ctypes.c_uint32),
        ("label", ctypes.c_char_p),
        ("subsystem", ctypes.c_char_p),
    ]


@functools.cache
def quick_header(kind, object_size):
    """The beginning of a header whose key takes milliseconds to derive instead of seconds, and where the data
    begins: with an object."""
    _, version, sector = FORMATS[kind]
    library = ctypes.CDLL("libcryptsetup.so.12")
    library.crypt_get_data_offset.restype = ctypes.c_uint64
    # As few iterations as there may be, without a benchmark.
    derivation = KeyDerivation(b"pbkdf2", b"sha256", 0, 1000, 0, 0, 2)
    parameters = (
        Luks1(b"sha256", object_size // 512, None)
        if kind == "luks"
        else Luks2(ctypes.pointer(derivation), None, None, object_size // 512, None, sector, None, None)
    )
    device = ctypes.c_void_p()

    def check(ret):
        if ret < 0:
            raise OSError(-ret, f"libcryptsetup makes no header: {os.strerror(-ret)}")

    with tempfile.NamedTemporaryFile() as file:
        file.truncate(1 << 30)
        check(library.crypt_init(ctypes.byref(device), file.name.encode()))
        try:
            check(library.crypt_set_pbkdf_type(device, ctypes.byref(derivation)))
            check(
                library.crypt_format(
                    device,
                    version,
                    b"aes",
                    b"xts-plain64",
                    None,
                    None,
                    ctypes.c_size_t(64),
                    ctypes.byref(parameters),
                )
            )
            check(
                library.crypt_keyslot_add_by_volume_key(
                    device, -1, None, ctypes.c_size_t(0), PASSPHRASE, ctypes.c_size_t(len(PASSPHRASE))
                )
            )
            start = library.crypt_get_data_offset(device) * 512
        finally:
            library.crypt_free(device)
        file.seek(0)
        return file.read(HEADER), start


class Encrypted:
    """Another part of a Trial. `encryption` is the format of its images, or "" if they are not encrypted."""

    def _prepare_encryption(self):
        """Before there is a model: where the data begins is known without the images."""
        self.encryption, self.sector = "", 1
        # What librbd adds to the size of a disk when it changes it: version 16 counts the header, newer ones
        # don't.
        self.extra = 0
        if self.setup.encrypted and self.combo.form == 2:
            self.encryption = self.random.choice(list(FORMATS))
            self.sector = FORMATS[self.encryption][2]
            self.layout.start = quick_header(self.encryption, self.layout.object_size)[1]

    def _new_disk(self, size):
        return EncryptedDisk(size, self.sector) if self.encryption else Disk(size)

    def _is_large_enough(self):
        """The C driver makes an encrypted image only if its disk is longer than its header."""
        return not self.encryption or self.model.size > self.layout.start

    def _encrypt(self, side):
        """Formats the image of a side, if its driver has not done so, and sees that the drivers open it. Then
        the image gets a header that is opened quickly, as that happens often."""
        other = next(one for one in self.sides if one is not side)
        openers = [other] if self.by_drivers else []
        if not self.by_drivers and self.random.random() < 0.5:
            path = os.path.join(self.setup.out, "passphrase")
            with open(path, "wb") as file:
                file.write(PASSPHRASE)
            self.setup.tool(
                "encryption",
                "format",
                self.setup.spec(self.combo, side.name),
                FORMATS[self.encryption][0],
                path,
            )
            openers = self.sides
        for one in openers:
            self._open_new(one, side.name)
            self._expect(
                one, f"the length of {side.name}", one.worker.call(protocol.LENGTH)[0], self.model.size
            )
            one.worker.close()
        header, _ = quick_header(self.encryption, self.layout.object_size)
        self._open_new(other, side.name, is_plain=True)
        self._expect(
            other,
            f"write of a header to {side.name}",
            other.worker.call(protocol.WRITE, 0, len(header), header)[0],
            0,
        )
        other.worker.close()
        self._learn_extra(side.name)

    def _open_new(self, side, name, is_plain=False):
        ret, text = side.worker.open(self.address(name, is_plain=is_plain), protocol.WRITABLE)
        self._expect(side, f"open of {name}, which is new", min(ret, 0), 0, text.encode())

    def _learn_extra(self, name):
        """How the C driver has to be asked for a size."""
        side, size = self.sides[1], self.model.size
        self._open_new(side, name)
        self.extra = self.layout.start
        self._expect(side, "truncate", self._set_size(side, size)[0], 0)
        if side.worker.call(protocol.LENGTH)[0] != size:
            self.extra = 0
            self._expect(side, "truncate", self._set_size(side, size)[0], 0)
        side.worker.close()

    def _extra_of(self, side):
        return self.extra if side.worker.has_librbd else 0

    def _prepare_resize(self, side):
        """What a driver has to be asked for beyond the disk's size. librbd 16 must not send such a size to
        ours, which would add the header again; so librbd takes the lock while ours is closed."""
        extra, ours = self._extra_of(side), self.sides[0]
        if extra and self.locked and self.kind == "turns" and ours.is_open and not ours.worker.has_librbd:
            ours.worker.close()
            ret, _, text = side.worker.call(protocol.TRUNCATE, self.model.size + extra, flags=protocol.DIRECT)
            self._expect(side, "a truncate for the lock", ret, 0, text)
            self._open_unknown(ours)
        return extra

    def _set_size(self, side, size, flags=0):
        """Has a driver give the disk `size` bytes; its answer."""
        extra = self._prepare_resize(side)
        return side.worker.call(protocol.TRUNCATE, size + extra, flags=protocol.DIRECT if extra else flags)

    def _make_room(self, side, parts):
        """Makes the image larger before requests behind its end, if the driver would give it a wrong size, or
        would not notice the new one."""
        end = max(
            (part.offset + part.length for part in parts if part.kind in ("write", "zeroes") and part.length),
            default=0,
        )
        # Beside another owner librbd fails any write past the end, and our driver a node's first write.
        may_fail = side.worker.has_librbd or not side.has_written
        may_have_owner = self.locked and self.kind == "turns" and self.together
        if end > self.model.size and (self._extra_of(side) or may_fail and may_have_owner):
            self._expect(side, f"truncate to {end}", self._set_size(side, end)[0], 0)
            side.worker.call(protocol.LENGTH)

    # --- what librbd reads where nobody has written ---

    def _torn(self, parts):
        """The sectors that nobody has written yet, and of which these requests write a part: librbd fills the
        rest with garbage."""
        if not self.encryption:
            return set()
        edges = {
            edge // self.sector
            for part in parts
            if part.kind in ("write", "zeroes") and part.length
            for edge in (part.offset, part.offset + part.length)
            if edge % self.sector
        }
        return {sector for sector in edges if not self.model.is_written(sector)}

    def _mend(self, torn, before):
        """Replaces the garbage of librbd, also behind the end that the image had before it grew; ours must
        have left none."""
        if not self.encryption:
            return
        end = (
            before // self.sector
            if before % self.sector
            and self.model.size > before
            and not self.model.is_written(before // self.sector)
            else -1
        )
        for sector in sorted(torn | {end} - {-1}):
            begin = sector * self.sector
            length = min(self.sector, self.model.size - begin)
            data = self.model.read(begin, length)
            for side in self._active():
                if side.worker.has_librbd or sector == end:
                    self._expect(
                        side,
                        f"write of the sector at {begin}",
                        side.worker.call(protocol.WRITE, begin, length, data)[0],
                        0,
                    )
                else:
                    ret, _, found = side.worker.call(protocol.READ, begin, length)
                    self._expect(side, f"read of the sector at {begin}", ret, 0)
                    self._same(side, begin, found, self.model, "read of a sector of which a part was written")
            self.model.write(begin, data)
            if length < self.sector:
                # What is behind the end may be garbage.
                self.model.forget(sector)

    def _whole_sectors(self, part):
        """The request without the parts of sectors that librbd would fill with garbage."""
        if self._torn([part]):
            begin, end = (
                -(-part.offset // self.sector) * self.sector,
                (part.offset + part.length) // self.sector * self.sector,
            )
            part.data = part.data[begin - part.offset : end - part.offset]
            part.offset, part.length = begin, max(0, end - begin)
        return part

    def _seen(self, side, offset, data, was, will):
        """What was read, when each sector may be as before a change or as after it: without librbd's
        garbage."""
        if not self.encryption or not side.worker.has_librbd:
            return data
        old, new = was.read(offset, len(data)), will.read(offset, len(data))
        pieces = []
        for at in range(0, len(data), self.sector):
            piece, sector = slice(at, at + self.sector), (offset + at) // self.sector
            is_sure = data[piece] == new[piece] or was.is_written(sector) and will.is_written(sector)
            pieces.append(data[piece] if is_sure else old[piece])
        return b"".join(pieces)

    def _written_in_both(self, was, will):
        """The sectors that are not garbage, whether a change was made or not."""
        return (
            {page: bits & will.written.get(page, 0) for page, bits in was.written.items()}
            if self.encryption
            else {}
        )

    # --- objects ---

    def _note_cut(self, objects):
        """Ours gives space back where librbd writes encrypted zeroes: these objects may be shorter, or
        missing."""
        if self.encryption:
            self.model.cut.update(objects)

    def _is_cut(self, number, model):
        """Whether twins may differ in an object; in the headers they always may."""
        return bool(self.encryption) and (number in model.cut or number < self.layout.place(0)[0])

    def _without_cut(self, ours, c, model):
        """The sizes of the twins' objects without the differences that are known."""
        known = {
            number
            for number in ours.keys() | c.keys()
            if self._is_cut(number, model)
            and (number not in model.cut or ours.get(number, -1) <= c.get(number, -1))
        }
        return [
            {number: size for number, size in sizes.items() if number not in known} for sizes in (ours, c)
        ]
