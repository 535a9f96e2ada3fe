"""`p2pcodistill frame`: shows what is in a frame, and turns a stored chain of frames into a safetensors file.

Files are only ever read. A store may belong to a running node, so nothing in it is locked, repaired or removed, and the
chain found is the one that existed at that moment. Signatures are not verified, since the files are the user's own. Contents
are, by the hashes in manifests and the checksums in frames.
"""

from __future__ import annotations

import hashlib
import json
import mmap
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, TextIO

import torch
from safetensors import SafetensorError
from safetensors.torch import save_file
from torch import Tensor

from p2pcodistill.core.checkpoint.blocks import BLOCK_ELEMENTS
from p2pcodistill.core.checkpoint.chain import shortest_chain
from p2pcodistill.core.checkpoint.codec.decoder import decode_frame, read_codes
from p2pcodistill.core.checkpoint.codec.entries import TensorEntry
from p2pcodistill.core.checkpoint.codec.frames import FrameHeader, read_header
from p2pcodistill.core.checkpoint.codec.quantize import ALPHABETS, Alphabet
from p2pcodistill.core.checkpoint.codec.reference import Reference
from p2pcodistill.core.checkpoint.log import CHECKPOINT, FETCHED
from p2pcodistill.core.checkpoint.log import MAGIC as SPARSE_MAGIC
from p2pcodistill.core.checkpoint.manifest import FramePart, Manifest, Version, digest_chunks
from p2pcodistill.core.checkpoint.position import POSITION_BYTES
from p2pcodistill.core.checkpoint.snapshot import METADATA, dtype_name
from p2pcodistill.core.checkpoint.store.frame_files import read_manifest
from p2pcodistill.core.files.atomic import replacing
from p2pcodistill.core.files.private import make_private
from p2pcodistill.core.series.teachers import SeriesReader
from p2pcodistill.core.words import aligned_lines, named
from p2pcodistill.errors import RefusedError, UserError

_SPARE_BYTES = 1 << 30
_SPARSE = "sparse steps, which make no checkpoint: get the model with `p2pcodistill checkpoints RUN --export`"
_MAX_RATIO = 64
_MAX_ATTEMPTS = 3  # to read a store from which a running node removes superseded frames


# --- inspect -----------------------------------------------------------------------------------------------------------


def inspect(path: Path, *, as_json: bool, max_bytes: int | None, stream: TextIO) -> int:
    """Print the header of the frame in `path`, and what each tensor costs. Raises UserError, OSError."""
    view = _map(path)
    with _named(path):
        description = _describe(view, _default_cap(len(view)) if max_bytes is None else max_bytes)
    if as_json:
        print(json.dumps(description, indent=2), file=stream)
    else:
        _print_description(description, stream)
    return 0


def _describe(view: memoryview, max_bytes: int) -> dict[str, Any]:
    header = read_header(view, max_bytes=max_bytes)
    zero_shares = {
        entry.name: _share_of_zeros(symbols, ALPHABETS[entry.encoding], entry.num_elements)
        for entry, symbols, _ in read_codes(view, max_bytes=max_bytes)
    }
    sizes = _share_out(header)
    joined = {entry.name for bundle in header.bundles if len(bundle.members) > 1 for entry in bundle.members}
    tensors = [
        {
            "name": entry.name,
            "shape": list(entry.shape),
            "dtype": dtype_name(entry.dtype),
            "wire_dtype": dtype_name(entry.wire_dtype),
            "encoding": entry.encoding,
            "num_bytes": sizes[entry.name],
            "is_joined": entry.name in joined,
            "ratio_vs_fp16": _ratio(_num_fp16_bytes(entry), sizes[entry.name]),
            "share_of_zero_codes": zero_shares.get(entry.name),
        }
        for entry in header.entries
    ]
    num_fp16_bytes = sum(_num_fp16_bytes(entry) for entry in header.entries)
    return {
        "format_version": header.version,
        "kind": header.kind,
        "step": header.step,
        "checksum": _hex(header.checksum),
        "base": None if header.base is None else {"step": header.base[0], "checksum": _hex(header.base[1])},
        "schema_hash": header.schema.hash.hex(),
        "num_tensors": len(header.entries),
        "num_elements": sum(entry.num_elements for entry in header.entries),
        "num_bytes": len(view),
        "num_fp16_bytes": num_fp16_bytes,
        "ratio_vs_fp16": _ratio(num_fp16_bytes, len(view)),
        "tensors": tensors,
        "tied": header.aliases,
    }


def _print_description(description: dict[str, Any], stream: TextIO) -> None:
    base = description["base"]
    facts = {
        "kind": description["kind"],
        "step": description["step"],
        "checksum": description["checksum"],
        "base": None if base is None else f"step {base['step']}, checksum {base['checksum']}",
        "schema": description["schema_hash"],
        "format": description["format_version"],
    }
    for name, value in facts.items():
        if value is not None:
            print(f"{name:<9} {value}", file=stream)
    rows = [("tensor", "shape", "dtype", "encoding", "bytes", "ratio", "zeros")]
    for tensor in description["tensors"]:
        narrowed = tensor["wire_dtype"] != tensor["dtype"]
        rows.append((
            _printable(tensor["name"]),
            "x".join(map(str, tensor["shape"])) or "scalar",
            f"{tensor['dtype']} as {tensor['wire_dtype']}" if narrowed else tensor["dtype"],
            tensor["encoding"],
            f"{'~' if tensor['is_joined'] else ''}{tensor['num_bytes']:,}",
            _shown(tensor["ratio_vs_fp16"], ".2f"),
            _shown(tensor["share_of_zero_codes"], ".1%"),
        ))  # fmt: skip
    total = f"{description['num_tensors']} tensors", f"{description['num_elements']:,}", "", ""
    rows.append((*total, f"{description['num_bytes']:,}", _shown(description["ratio_vs_fp16"], ".2f"), ""))
    print("", *aligned_lines(rows, numbers_from=4), sep="\n", file=stream)
    if any(tensor["is_joined"] for tensor in description["tensors"]):
        print("~ joined with others: its share (by elements) of their total size", file=stream)
    for name, target in description["tied"].items():
        print(f"{_printable(name)} is tied to {_printable(target)}", file=stream)


def _share_out(header: FrameHeader) -> dict[str, int]:
    """The size in bytes of each tensor. Joined tensors share theirs in proportion to their elements."""
    sizes: dict[str, int] = {}
    for bundle in header.bundles:
        num_left_bytes = bundle.whole.num_wire_bytes
        num_left_elements = sum(entry.num_elements for entry in bundle.members)
        for entry in bundle.members:
            sizes[entry.name] = num_left_bytes * entry.num_elements // max(num_left_elements, 1)
            num_left_bytes -= sizes[entry.name]
            num_left_elements -= entry.num_elements
    return sizes


def _share_of_zeros(symbols: Tensor, alphabet: Alphabet, num_elements: int) -> float:
    """The share of zeros among a tensor's codes, not counting the padding of its last block."""
    num_digits = alphabet.num_digits
    digits = torch.stack(
        [
            torch.arange(alphabet.num_symbols) // alphabet.base**place % alphabet.base
            for place in range(num_digits)
        ],
        dim=1,
    )
    is_zero = torch.zeros((256, num_digits), dtype=torch.bool)
    is_zero[: alphabet.num_symbols] = digits == alphabet.num_levels
    num_whole = num_elements // BLOCK_ELEMENTS * alphabet.block_symbols
    counts = torch.bincount(symbols[:num_whole], minlength=256)
    num_zeros = int((counts * is_zero.sum(1)).sum())
    rest = is_zero[symbols[num_whole:].long()].view(-1)[: num_elements % BLOCK_ELEMENTS]
    return (num_zeros + int(rest.sum())) / num_elements


def _num_fp16_bytes(entry: TensorEntry) -> int:
    if entry.dtype.is_complex:
        return 4 * entry.num_elements
    return entry.num_elements * (2 if entry.dtype.is_floating_point else entry.dtype.itemsize)


def _ratio(num_fp16_bytes: int, num_bytes: int) -> float | None:
    return num_fp16_bytes / num_bytes if num_bytes else None


def _shown(value: float | None, layout: str) -> str:
    return "-" if value is None else format(value, layout)


def _printable(name: str) -> str:
    return name if name.isprintable() else ascii(name)


def _hex(checksum: int) -> str:
    return f"{checksum:016x}"


# --- decode ------------------------------------------------------------------------------------------------------------


def decode(
    paths: Sequence[Path], out: Path, *, origin: str | None, max_bytes: int | None, stream: TextIO
) -> int:
    """Write the checkpoint that the frames in `paths` lead to as a safetensors file with the origin's dtypes.

    `paths` are the files of one chain in any order, or a single folder: a site's run folder or its store, from which the
    newest checkpoint of `origin` is taken. Tied tensors are stored once, with their other names in the metadata, where
    safetensors' `load_model` looks for them. Raises UserError, OSError.
    """
    if out.exists() and not out.is_file():
        raise UserError(f"{out} exists and is not a file: choose another --out")
    if not out.parent.is_dir():
        raise UserError(f"the folder {out.parent} does not exist: create it, or choose another --out")
    metadata: dict[str, str] = {}
    if any(path.is_dir() for path in paths):
        if len(paths) > 1:
            raise UserError("give the files of one chain, or one folder")
        reference, version = _decode_store(paths[0], origin, max_bytes)
        metadata |= {"origin": str(origin), "incarnation": str(version.incarnation)}
    else:
        if origin is not None:
            raise UserError("--origin needs a folder, as frame files do not name their origin")
        reference = _decode_chain(_in_order(paths), max_bytes)
    metadata |= {"step": str(reference.step), "schema_hash": reference.schema.hash.hex()}
    metadata = reference.aliases | metadata
    tensors = {name: tensor.to(reference.dtypes[name]) for name, tensor in reference.tensors.items()}
    _save(tensors, metadata, out)
    num_bytes = sum(tensor.nbytes for tensor in tensors.values())
    print(f"step {reference.step}: {len(tensors)} tensors, {num_bytes:,} bytes, in {out}", file=stream)
    return 0


def _save(tensors: dict[str, Tensor], metadata: dict[str, str], out: Path) -> None:
    try:
        with replacing(out) as staged:
            save_file(tensors, staged, metadata=metadata)
            make_private(staged)
    except KeyError as error:
        raise UserError(f"cannot write {out}: a safetensors file has no dtype for {error}") from None
    except SafetensorError as error:
        raise UserError(f"cannot write {out}: {error}") from None
    except OSError as error:
        raise UserError(f"cannot write {out}: {error.strerror}") from None


def _in_order(paths: Sequence[Path]) -> list[Path]:
    """Sort the files of a chain, keyframe first. Raises UserError unless they form exactly one chain."""
    headers: dict[Path, FrameHeader] = {}
    for path in paths:
        if path in headers:
            raise UserError(f"{path} is given twice")
        with _named(path):
            headers[path] = read_header(_map(path), max_bytes=2**63)
    keyframes = [path for path, header in headers.items() if header.base is None]
    if len(keyframes) != 1:
        listed = ", ".join(map(str, keyframes)) or "none"
        raise UserError(
            f"a chain has exactly one keyframe; among these files, the keyframes are: {listed}. For a model in fragments, "
            "give the run folder instead"
        )
    ordered = keyframes
    while len(ordered) < len(headers):
        last = headers[ordered[-1]]
        following = [
            path
            for path, header in headers.items()
            if header.base == (last.step, last.checksum) and path not in ordered
        ]
        if not following:
            left = next(path for path in headers if path not in ordered)
            base = headers[left].base
            where = f"step {base[0]}, checksum {_hex(base[1])}" if base else "nothing"
            raise UserError(
                f"{left} needs {where}, which none of the other files leads to: add the missing frames"
            )
        if len(following) > 1:
            raise UserError(f"{following[0]} and {following[1]} both follow {ordered[-1]}: give one of them")
        ordered.append(following[0])
    return ordered


def _decode_chain(paths: Sequence[Path], max_bytes: int | None) -> Reference:
    cap = _default_cap(sum(path.stat().st_size for path in paths)) if max_bytes is None else max_bytes
    reference: Reference | None = None
    for path in paths:
        with _named(path):
            reference = decode_frame(_map(path), reference, max_bytes=cap)
    assert reference is not None
    return reference


def _decode_series(paths: Sequence[Path], max_bytes: int | None) -> Reference:
    cap = _default_cap(sum(path.stat().st_size for path in paths)) if max_bytes is None else max_bytes
    with _named(paths[-1]):
        entries = read_header(_map(paths[-1]), max_bytes=cap).entries
        if any(entry.name == METADATA and entry.num_elements != POSITION_BYTES for entry in entries):
            raise UserError(
                "these frames are fragments of a contribution to a global model, and make no checkpoint: use the model "
                "that the run saves"
            )
    reader = SeriesReader(max_bytes=cap)
    for path in paths:
        with _named(path):
            reader.apply(_map(path))
    with _named(paths[-1]):
        return reader.reference()


# --- stores ------------------------------------------------------------------------------------------------------------


def _decode_store(folder: Path, origin: str | None, max_bytes: int | None) -> tuple[Reference, Version]:
    store = folder / "store" if (folder / "store").is_dir() else folder
    if not (store / "manifests").is_dir():
        raise UserError(f"{folder} is neither a site's run folder nor its store")
    for attempt in range(_MAX_ATTEMPTS):
        try:
            paths, last = _find_chain(store, origin)
            if last.part is FramePart.WHOLE:
                return _decode_chain(paths, max_bytes), last.version
            return replace(
                _decode_series(paths, max_bytes), step=last.version.step // last.stride
            ), last.version
        except FileNotFoundError:
            if attempt + 1 == _MAX_ATTEMPTS:
                raise
    raise AssertionError("the loop ends by returning or raising")


def _find_chain(store: Path, origin: str | None) -> tuple[list[Path], Manifest]:
    """The verified frames that lead to the newest checkpoint of `origin`, oldest first, and the last one's manifest."""
    frames = _list_store(store)
    own = [manifest for manifest in frames if manifest.origin == origin]
    if not own:
        held = ", ".join(map(named, sorted({manifest.origin for manifest in frames}))) or "nobody"
        asked = (
            f"{store} has no frames of {named(origin)},"
            if origin
            else f"choose a site with --origin: {store} has"
        )
        raise UserError(f"{asked} {'but ' if origin else 'frames '}of {held}")
    chain = shortest_chain(own)
    if not chain:
        raise UserError(f"{store} has no keyframe of {named(own[0].origin)}, so its frames cannot be decoded")
    if chain[-1].log_length:
        raise UserError(f"the frames of {named(own[0].origin)} are {_SPARSE}")
    for manifest in chain:
        if digest_chunks(frames[manifest], manifest.chunk_bytes) != manifest.chunk_digests:
            raise UserError(f"{frames[manifest]} is damaged: it does not match its manifest")
    return [frames[manifest] for manifest in chain], chain[-1]


def _list_store(store: Path) -> dict[Manifest, Path]:
    """The complete frames in a store."""
    found = {}
    for path in sorted((store / "manifests").glob("*.manifest")):
        frame = store / "frames" / f"{path.stem}.frame"
        try:
            body, _ = read_manifest(path)
            manifest = Manifest.from_bytes(body)
        except FileNotFoundError, RefusedError:  # just removed, or half-written before a crash
            continue
        if (
            manifest.origin not in (CHECKPOINT, FETCHED)
            and frame.exists()
            and hashlib.sha256(body).hexdigest() == path.stem
        ):
            found[manifest] = frame
    return found


# --- files -------------------------------------------------------------------------------------------------------------


def _default_cap(num_file_bytes: int) -> int:
    """More than sensible frames of this size decode to, and less than a forged one could claim."""
    return _SPARE_BYTES + _MAX_RATIO * num_file_bytes


def _map(path: Path) -> memoryview:
    """The bytes of a file. It is unmapped when nothing refers to them any more (the traceback of an error may for a
    while)."""
    with path.open("rb") as file:
        if not path.stat().st_size:
            raise UserError(f"{path} is empty")
        if file.read(len(SPARSE_MAGIC)) == SPARSE_MAGIC:
            raise UserError(f"{path} holds {_SPARSE}")
        return memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))


@contextmanager
def _named(path: Path) -> Iterator[None]:
    """Name the file in the message if it is refused."""
    try:
        yield
    except RefusedError as error:
        hint = " (see --max-bytes)" if error.reason == "oversized" else ""
        raise UserError(f"{path}: {error}{hint}") from None
