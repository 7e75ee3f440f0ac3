"""Finds the images in a row's columns and messages, and leaves marks in their place.

A column holds images once any of its values is clearly one. Its other values must then be images
too, or empty. A name alone is not enough, because `image` may also name a container. For a text
model, file names and URLs stay text.
"""

from __future__ import annotations

import functools
import operator
import os
import re
from pathlib import Path
from typing import Any

from torchtitan_rl_ft.config.sections.data import columns_of
from torchtitan_rl_ft.models.images.marks import marks_in
from torchtitan_rl_ft.task.data.columns import Row, blank, fold
from torchtitan_rl_ft.task.data.image_files import EMBEDDED, URL, ImageFiles, is_embedded, path_of
from torchtitan_rl_ft.task.data.layout import ANSWER_COLUMNS, is_prompt_column
from torchtitan_rl_ft.task.data.messages import IMAGE, is_chat, structure, without_outer_places
from torchtitan_rl_ft.task.data.records import (
    BadRow,
    DataFile,
    ImageRule,
    ReadOptions,
    Record,
    excerpt,
)
from torchtitan_rl_ft.task.data.values import encode, row_json
from torchtitan_rl_ft.task.plugins.typed_json import Tag

_DETAIL = r"s?((path|file|name|url|uri|byte|base64|b64|data|list)s?)*\d*"
IMAGE_NAME = re.compile(f"(image|img|picture|photo){_DETAIL}")
_CLIP_NAME = re.compile(f"(video|audio){_DETAIL}")
MEDIA_NAME = re.compile(f"{IMAGE_NAME.pattern}|{_CLIP_NAME.pattern}")
_SUFFIX = r"(?i:\.(?:a?png|jpe?g|jfif|mpo|webp|gif|bmp|tiff?|avif|hei[cf]|svg|eps))"
_IMAGE_PATH = re.compile(rf"""{_SUFFIX}['"\]\s]*$""")
_LISTED_PATH = re.compile(rf"""[\['"\s]*(.+?{_SUFFIX})(?:['"\],;|\s]+|$)""", re.S)  # a.png; b.png
_EMBEDDED_CLIP = re.compile(
    r'"?data:(audio|video)/'
    r'|"(UklGR|SUQz|ZkxhQ|T2dnU|GkXfo|AAAA.GZ0eX)'  # Base64 of RIFF, MP3, FLAC, Ogg, WebM, MP4
)
_CLIP = re.compile(
    rf"(?i:\.(wav|mp3|m4a|flac|ogg|opus|mp4|avi|mov|mkv|webm))\b|{_EMBEDDED_CLIP.pattern}"
)
_IMAGE_PLACE = re.compile(rb"""<image>|<\|image_pad\|>|type\\?["']: ?\\?["']image""")
_CLIP_PLACE = re.compile(rb"<(video|audio)>")
OWN_SIZE_UNUSED = "is not used; set data.max_image_pixels"
MEDIA_LEFT_OUT = "rewards get None for the ignored column"
_NO_CLIPS = "video and audio are not supported"
_FIELDS = ("bytes", "image", "image_url", "base64", "path", "url")
_MESSAGE_MEDIA = ("image", "images", "video", "videos", "audio", "audios")
_MEDIA_FIELDS = frozenset((*_FIELDS, *_MESSAGE_MEDIA))
_SIZES = ("min_pixels", "max_pixels", "resized_height", "resized_width")  # of qwen-vl-utils
_PARTS = ("image", "image_url", "input_image")

ImagePaths = dict[str, list[tuple[str, str] | dict[str, Any] | None]]
"""The value of `Prompt.image_paths`."""


class ImageColumns:
    def __init__(self, files: ImageFiles, options: ReadOptions) -> None:
        self._files, self._options, self.options = files, options, options.images
        self._is_auto = self.options.rule is ImageRule.AUTO
        self._fold = functools.lru_cache(1024)(lambda column: fold(str(column)))
        self._ignored = set(map(fold, options.ignore_columns))
        answers = *columns_of(options.answer_key), *ANSWER_COLUMNS
        self._for_rewards = self._ignored | set(map(fold, answers))
        self._plain: set[str] = set()  # the columns that only an unusual value makes worth a look
        self.found: tuple[str, ...] | None = None
        """The columns of images in the rows so far. None if their messages have none either."""

        self.named: set[str] = set()
        """Those of them that are named like images."""

        self.in_messages = False
        """Whether a message holds an image of its own. The scan resets it for each layout."""

        self.warnings: set[str] = set()
        self._paths: ImagePaths = {}

    def stored(self, file: DataFile, record: Record) -> tuple[bytes, Tag, ImagePaths]:
        """The row as JSON, its types, and the paths that marks have replaced. An environment gets
        its rows as they are. Raises BadRow, PackNeeded."""
        row, types, self._paths = record.row, record.types, {}
        as_it_is = self._options.whole_rows or self.options.rule is ImageRule.TEXT_ONLY
        if isinstance(row, dict) and not as_it_is and (changes := self._changes(row, file)):
            row = row | changes
            tags = types and {c: tag for c, tag in types[1].items() if c not in changes}
            types = ["dict", tags] if tags else None
        data = row_json(row, self._options)
        for mark in marks_in(data.decode()) if b"<image " in data else ():
            if self._files.marks.get(mark.digest) != str(mark):
                raise BadRow(
                    f"the text {mark} stands for an image that this data lacks; write {IMAGE} "
                    "and add the file in a column 'image', or change the text"
                )
        return data, types, self._paths

    def is_for_rewards(self, column: str) -> bool:
        """Whether it is an answer or is ignored, so that the scan leaves it as it is."""
        return self._fold(column) in self._for_rewards

    def _changes(self, row: Row, file: DataFile) -> Row:
        changes = {}
        for column, value in row.items():
            if column in self._plain and _is_plain(value):
                continue
            name = self._fold(column)
            if column not in (self.found or ()) and not MEDIA_NAME.fullmatch(name):
                self._plain.add(column)
            if value is None or self.is_for_rewards(column):
                continue
            try:
                marked = self._cell(column, value, row, file)
                if marked is not value:
                    changes[column] = marked
            except BadRow as e:
                lift = "" if is_chat(value) else " (data.ignore_columns leaves a column out)"
                raise BadRow(f"'{column}' cannot be used: {e}{lift}") from None
        if self._ignored and len(_json(row | changes)) > self._options.max_row_bytes:
            ignored = {c: _json(row[c]).decode() for c in row if self._fold(c) in self._ignored}
            media = {c: None for c, v in ignored.items() if EMBEDDED.search(v) or _CLIP.search(v)}
            self.warnings.update(
                f"{MEDIA_LEFT_OUT} '{column}' where it makes a row too "
                "large; if they need it, raise data.max_row_bytes"
                for column in media
            )
            changes |= media
        return changes

    def _cell(self, column: str, stored: Any, row: Row, file: DataFile) -> Any:
        """`stored` itself if it has no images."""
        known, name, value = column in (self.found or ()), self._fold(column), stored
        named = known or IMAGE_NAME.fullmatch(name)
        if isinstance(value, str):
            is_path = _IMAGE_PATH.search(value[-16:]) and len(value) < 4096
            if value.startswith(("[", "{")) and (named or is_path or "image" in value):
                value = structure(value)
            paths = _LISTED_PATH.findall(stored) if named and is_path and value is stored else []
            if paths[1:] and not self._files.exists(stored, self._folder(file)):
                value = paths
        if isinstance(value, list) and is_chat(value):
            messages = [self._message(message, row, file) for message in value]
            return stored if messages == value else messages
        items = _items(value)
        first = next(filter(None, items), None)
        if self._stays_text(items, name, row) or self._is_note(first, column, row, file):
            return stored
        if not known:
            if not self._is_image(first, name, file):
                return stored
            self.found = (*(self.found or ()), column)
            self._plain.discard(column)
            if _is_named(name, file):
                self.named.add(column)
        items = [None if blank(_source(item)) else item for item in items]
        if not self._is_auto:
            items = [item for item in items if item is not None]
        marks = [None if item is None else self._mark(item, file) for item in items]
        paths = [self._path(item, file) for item in items]
        if any(paths):
            self._paths[column] = paths
        return marks if isinstance(value, list) else next(iter(marks), None)

    def _stays_text(self, items: list[Any], name: str, row: Row) -> bool:
        """Whether a text model's row at most names media: it embeds none, and its prompt has no
        placeholder for them."""
        if not (self.options.text_model and self._is_auto) or any(map(_holds_media, items)):
            return False
        place = _CLIP_PLACE if _CLIP_NAME.fullmatch(name) else _IMAGE_PLACE
        return not any(
            place.search(_json(value)) and is_prompt_column(column, self._options)
            for column, value in row.items()
        )

    def _path(self, item: Any, file: DataFile) -> tuple[str, str] | dict[str, Any] | None:
        if isinstance(item, dict):
            return {key: field for key, field in item.items() if not _is_content(key, field)}
        if not isinstance(item, str) or is_embedded(source := _source(item)):
            return None
        return item, os.path.abspath(path_of(source, self._folder(file)))

    def _folder(self, file: DataFile) -> Path:
        """Where paths start. Those of a script start at the working directory."""
        return Path(self.options.folder or ("" if file.kind else file.path.parent))

    def _is_image(self, item: Any, name: str, file: DataFile) -> bool:
        """Raises BadRow for video and audio."""
        source = _source(item)
        fields = item if isinstance(item, dict) else {}
        is_file = isinstance(item, bytes) or isinstance(fields.get("bytes", 0), str | bytes | None)
        embedded = isinstance(source, str | bytes) and is_embedded(source)
        path = source if isinstance(source, str) and len(source) < 4096 else ""
        has_suffix, is_clip = _IMAGE_PATH.search(path), _CLIP_NAME.fullmatch(name)
        if is_clip or (is_file and not embedded):
            has_frames = is_clip and (is_file or embedded or has_suffix)
            if has_frames or _CLIP.search(_json(item).decode()):
                raise BadRow(_NO_CLIPS)
        named = _is_named(name, file)
        if not named and fields.keys() - _FIELDS:  # a mark would replace the other fields
            return False
        if embedded or (is_file and has_suffix):
            return True
        if named and source and (is_file or has_suffix or URL.match(path)):
            return True
        return bool(path and (named or has_suffix)) and self._files.exists(path, self._folder(file))

    def _is_note(self, item: Any, column: str, row: Row, file: DataFile) -> bool:
        """Whether a path only tells where an image came from that the row itself holds."""
        name = self._fold(column)
        is_origin = name.rstrip("s0123456789").endswith(("path", "file", "name"))
        is_needed = not is_origin and (name[-1:].isdigit() or column in (self.found or ()))
        if (
            is_needed
            or not (IMAGE_NAME.fullmatch(name) and isinstance(item, str))
            or is_embedded(item)
        ):
            return False
        others = (c for c in row if self._fold(c) not in (name, *self._for_rewards))
        held = [
            (IMAGE_NAME.fullmatch(self._fold(c)), each)
            for c in others
            if _may_describe(name, self._fold(c), row[c])
            for each in _items(row[c])
            if isinstance(source := _source(each), str | bytes) and is_embedded(source)
        ]
        if not held:
            return False
        if is_origin and (not self._is_auto or any(named for named, _ in held)):
            return True
        if not self._files.exists(item, self._folder(file)):
            return True
        # Under another name, the row may hold a mask instead of this image.
        return is_origin and self._mark(item, file) in [self._mark(e, file) for _, e in held]

    def _message(self, message: Any, row: Row, file: DataFile) -> Any:
        if not isinstance(message, dict):
            return message
        media = {key: message[key] for key in _MESSAGE_MEDIA if message.get(key)}
        for key in [key for key in media if self._stays_text(_items(media[key]), key, row)]:
            if self._options.policy.checks_task:
                raise BadRow(
                    f"this model takes only text, so it would not see a message's '{key}'; set "
                    'data.images = "none" to train without them'
                )
            del media[key]
        if any(map(_CLIP_NAME.fullmatch, media)):
            raise BadRow(_NO_CLIPS)
        parts = message.get("content")
        own = media.get("images") or media.get("image")
        if own:  # as Ollama has them
            parts = [
                *({"image": image} for image in _items(own)),
                *_items(parts or message.get("value") or []),
            ]
            message = {k: v for k, v in message.items() if k not in ("images", "image")}
        if not isinstance(parts, list):
            return message
        marked = [self._part(part, row, file) for part in parts]
        texts = [i for i, part in enumerate(parts) if part is marked[i] and isinstance(part, dict)]
        typed = {i: n for i in texts if (n := str(parts[i].get("text")).count(IMAGE))}
        if sum(typed.values()) == sum(map(operator.is_not, parts, marked)):  # verl's text in parts
            for i in typed:
                marked[i] = parts[i] | {"text": without_outer_places(str(parts[i]["text"]))}
                if IMAGE in marked[i]["text"]:
                    raise BadRow(f"both image parts and {IMAGE} place its images; keep one kind")
        return message | {"content": marked}

    def _part(self, part: Any, row: Row, file: DataFile) -> Any:
        """An image part becomes text: its own image's mark, or a place for one from a column."""
        if not isinstance(part, dict) or not (part.get("type") in _PARTS or part.get("image")):
            return part
        source = _source({field: part.get(field) for field in _FIELDS})
        if blank(source) and not self.found:
            ignored = ((self._fold(c), row[c]) for c in row if self._fold(c) in self._ignored)
            if any(IMAGE_NAME.fullmatch(c) or b'"bytes":' in _json(v) for c, v in ignored):
                return {"type": "text", "text": ""}
        self.found = self.found or ()
        self.in_messages |= not blank(source)
        return {"type": "text", "text": IMAGE if blank(source) else self._mark(part, file)}

    def _mark(self, item: Any, file: DataFile) -> str:
        for key in filter(item.get, _SIZES) if isinstance(item, dict) else ():
            self.warnings.add(f"an image's own '{key}' {OWN_SIZE_UNUSED}")
        source = _source(item)
        if not isinstance(source, str | bytes):
            raise BadRow(f"{excerpt(source)} is neither an image nor a path")
        return self._files.add(source, self._folder(file))


def is_image_path(value: Any) -> bool:
    """Whether a value, or a list's first one, is written like the path or URL of an image."""
    source = _source(next(filter(None, _items(value)), None))
    return isinstance(source, str) and bool(_IMAGE_PATH.search(source[-16:]))


def _is_content(key: str, field: Any) -> bool:
    source = _source(field)
    if key == "bytes":
        return bool(source)
    return isinstance(source, bytes) or (isinstance(source, str) and is_embedded(source))


def _is_named(name: str, file: DataFile) -> bool:
    in_image_folder = name in ("filename", "filenames") and file.path.name.startswith("metadata.")
    return in_image_folder or bool(IMAGE_NAME.fullmatch(name))


def _holds_media(item: Any) -> bool:
    """Whether a value is a file's content, or the form in which `datasets` stores a picture."""
    source = _source(item)
    if not isinstance(source, str):
        return isinstance(source, bytes)
    is_picture = isinstance(item, dict) and "bytes" in item and _IMAGE_PATH.search(source[-16:])
    return bool(is_picture or is_embedded(source) or _EMBEDDED_CLIP.match(f'"{source[:16]}'))


def _is_plain(value: Any) -> bool:
    """A quick test that most cells of text data pass."""
    if type(value) is list:
        return all(map(_is_plain, value))
    if type(value) is dict:
        return _MEDIA_FIELDS.isdisjoint(value) and type(value.get("content")) is not list
    if type(value) is not str:
        return not isinstance(value, (list, dict, bytes))
    return not (value[:1] in "[{" or _IMAGE_PATH.search(value[-16:]) or EMBEDDED.match(value))


def _may_describe(name: str, column: str, value: Any) -> bool:
    """`path_2` may describe `image_2` or an item of `images`, but neither `image_1` nor `image`."""
    own, other = _number(name), _number(column)
    return not own or (own == other if other else int(own) <= len(_items(value)))


def _number(name: str) -> str:
    return name[len(name.rstrip("0123456789")) :]


def _items(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]


def _source(item: Any) -> Any:
    """The content or the path within the objects that libraries wrap an image in."""
    while isinstance(item, dict) and not item.keys().isdisjoint(_FIELDS):
        empty_file = b"" if item.get("bytes") == "" else None
        item = next(filter(None, map(item.get, _FIELDS)), empty_file)
    if isinstance(item, str):  # the readers take bytes for text if they are valid UTF-8
        return item.encode(errors="replace") if "\0" in item else item.strip()
    return item


def _json(value: Any) -> bytes:
    try:
        return encode(value)
    except (TypeError, ValueError, RecursionError):  # `row_json` reports it
        return b""
