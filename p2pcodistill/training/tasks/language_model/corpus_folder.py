"""Lists a corpus's folder without the indexes, caches and metadata that tools keep beside their shards.

Many of those are text, tables or arrays of integers themselves, so only their names and neighbours tell them from data.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

from p2pcodistill.errors import DataError
from p2pcodistill.training.data.folders import files_in, reading
from p2pcodistill.training.data.plain_text import NotText, is_documentation, text_size, why_not_text
from p2pcodistill.training.data.unpacking import PACKED_SUFFIXES, unpacked_name

_BY_NAME = {
    "datatrove's index or metadata": re.compile(r".*\.ds\.(index|metadata)"),
    "a loss mask, which is not applied": re.compile(r".*\.ds\.loss|.*labels?_mask.*\.npy"),
    "masks, lengths or offsets": re.compile(
        r"(.*[-_.])?(attention_masks?|position_ids|token_type_ids|lengths|offsets)([-_.]\d+)*\.(npy|bin)"
    ),
    "an index of Megatron or NeMo": re.compile(
        r".*[-_](doc|document|sample|shuffle|dataset)_(idx|index)\.npy|.*_indexmap_.*\.npy|.*\.idx\.(npy|info)"
        r"|[0-9a-f]{32}(-.*description\.txt|\.dsc|_index\.npy)"
    ),
    "a cache or metadata of datasets": re.compile(r"cache-.*\.arrow|dataset_(infos?|dict)\.json"),
    "part of a tokenizer": re.compile(
        r"(tokenizer(_config)?|special_tokens_map|added_tokens)\.json|(.*-)?(vocab\.json|merges\.txt)"
    ),
}
_DESCRIBING_SUFFIXES = (".idx", ".index", ".meta", ".metadata", ".json")
"""What tools append to the whole name of a shard."""
_SHARD_SUFFIXES = (".bin", ".npy", ".jsonl", ".parquet", ".tar", ".tfrecord", ".h5", ".pt")
_DATATROVE_LOG = re.compile(
    r"(executor|stats|ranks_to_run)\.\w+|launch_script\.slurm|(slurm_logs|logs|stats|completions)/.*"
)
_UNREAD_FORMATS = {
    "MosaicML's streaming format (MDS)": re.compile(r"shard\.\d+\.mds(\.\w+)?"),
    "LitData": re.compile(r"chunk-\d+-\d+(\.[\w:]+)?\.bin"),
}
_CONVERTED = re.compile(r".*\.(ds|arrow|feather|mds(\.\w+)?)", re.IGNORECASE)
MIN_SHARD_RATIO = 10
"""Text beside shards is passed over if they are this many times as large."""
_MIN_CORPUS_BYTES = 1 << 12
_LFS_POINTER = b"version https://git-lfs"
_MAX_POINTER_BYTES = 1024
_MAX_STATE_BYTES = 1 << 24
VALIDATION_WORDS = frozenset({"val", "valid", "validation"})
HELD_OUT_WORDS = VALIDATION_WORDS | {"test"}
_OTHER_SPLIT_WORDS = frozenset({"eval", "dev", "heldout", "holdout"})
_APART_WORDS = _OTHER_SPLIT_WORDS | {"removed", "excluded", "unshuffled"}
"""Other names of validation data, and datatrove's for what its filters reject, and for shards before they are merged."""
NOT_FOR_TRAINING = "for validation or tests, filtered out or a duplicate; name it to train on it"


def list_corpus(path: Path, *, without: Collection[str] = ()) -> tuple[list[Path], dict[Path, str]]:
    """The files under `path` that may be data, and the others, each with what it is. A file stands for itself.

    Raises DataError for what cannot be read, and for the shards of a tool whose format is not supported.
    """
    if not path.is_dir():
        _refuse_unread_formats([path])
        return [path], {}
    files = files_in(path, without=without)
    beside = set(files)
    with reading():
        states = {
            file.parent: _start_of(file, _MAX_STATE_BYTES).decode(errors="replace")
            for file in files
            if file.name == "state.json" and file.with_name("dataset_info.json") in beside
        }
        listed = {folder: {*re.findall(r'"([^"]+\.arrow)"', state)} for folder, state in states.items()}
        left_out = {file: why for file in files if (why := _why_no_data(file, beside, listed))}
    left_out |= _converted_beside_text(
        [file for file in files if file not in left_out], has_metadata=bool(left_out)
    )
    data = [file for file in files if file not in left_out]
    _refuse_unread_formats(data)
    return data, left_out


def _converted_beside_text(files: Sequence[Path], *, has_metadata: bool) -> dict[Path, str]:
    """A folder with a corpus, and with what a tool has made of it, stands for the corpus, as it did in 0.3.0. Beside a
    tool's metadata, text that is far smaller is rather a log or a list of files."""
    converted = {file for file in files if _CONVERTED.fullmatch(file.name)}
    if not converted:
        return {}
    converted |= {file.with_name("index.json") for file in converted}.intersection(files)
    others = [
        file
        for file in files
        if file not in converted
        and not is_documentation(file)
        and (file.suffix in (".bin", ".npy") or why_not_text(file) in (None, NotText.TABLE))
    ]
    num_bytes = sum(map(text_size, others))
    is_minor = MIN_SHARD_RATIO * num_bytes <= sum(file.stat().st_size for file in converted)
    if is_minor and (has_metadata or num_bytes < _MIN_CORPUS_BYTES):
        return {}
    return dict.fromkeys(sorted(converted), "beside data of another kind; name it to train on it")


def words_in(file: Path, root: Path) -> frozenset[str]:
    """The words in the path of `file` below `root`, which may name its split."""
    return frozenset(re.findall("[a-z]+", str(file.relative_to(root)).lower()))


def beside_training(words: Mapping[Path, frozenset[str]]) -> set[Path]:
    """The files that are named for validation or tests, by the `words` in their names, if all others are for training."""
    apart = {file for file in words if words[file] & (HELD_OUT_WORDS | _OTHER_SPLIT_WORDS)}
    rest = words.keys() - apart
    return apart if rest and all(words[file] & {"train", "training"} for file in rest) else set()


def beside_other_shards(words: Mapping[Path, frozenset[str]]) -> set[Path]:
    """The shards that the `words` in their names set apart from those for training; none if none of those is left."""
    apart = {file for file in words if words[file] & _APART_WORDS}
    return apart if any(words[file].isdisjoint(_APART_WORDS | HELD_OUT_WORDS) for file in words) else set()


def is_named_as_shard(file: Path) -> bool:
    """Whether a file has the suffix of a shard, maybe before that of a compression."""
    return not {*file.suffixes[-2:]}.isdisjoint((*_SHARD_SUFFIXES, ".json"))


def _why_no_data(file: Path, beside: Collection[Path], listed: Mapping[Path, set[str]]) -> str | None:
    """`listed` has the names of the shards in each folder that `save_to_disk` has written."""
    for why, pattern in _BY_NAME.items():
        if pattern.fullmatch(file.name):
            return why
    bare = file.with_suffix("")
    if file.suffix in PACKED_SUFFIXES and bare in beside:
        return "also there unpacked"
    if file.suffix in _DESCRIBING_SUFFIXES and bare.suffix in _SHARD_SUFFIXES and bare in beside:
        return "the index or metadata of a shard"
    unpacked = file.with_name(unpacked_name(file.name))
    if unpacked.suffix == ".csv" and unpacked.with_suffix(".npy") in beside and file.name.startswith("part-"):
        return "dolma's offsets of documents"
    if file.parent in listed and file.name not in listed[file.parent]:
        return "no shard of the saved data set"
    for folder in file.parents[:2]:
        if folder / "executor.json" in beside and _DATATROVE_LOG.fullmatch(
            file.relative_to(folder).as_posix()
        ):
            return "datatrove's logs"
    if "attributes" in file.parts[:-1]:
        place = file.parts.index("attributes")
        if Path(*file.parts[:place], "documents", *file.parts[place + 2 :]) in beside:
            return "dolma's attributes"
    if file.stat().st_size < _MAX_POINTER_BYTES and _start_of(file, len(_LFS_POINTER)) == _LFS_POINTER:
        return "only a pointer of Git LFS; run `git lfs pull` to use"
    return None


def _start_of(file: Path, num_bytes: int) -> bytes:
    with file.open("rb") as content:
        return content.read(num_bytes)


def _refuse_unread_formats(files: Sequence[Path]) -> None:
    for tool, pattern in _UNREAD_FORMATS.items():
        shards = {file.parent: file for file in files if pattern.fullmatch(file.name)}
        for folder, file in shards.items():
            if any(folder.glob("*index.json")):
                raise DataError(
                    f"{file} is a shard of {tool}, which cannot be read: write its text or token ids as Parquet, or "
                    "keep your data loader in a script of your own"
                )
