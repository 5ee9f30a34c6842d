"""A helper that extracts the text of a picture."""

from __future__ import annotations

from xml.etree import ElementTree as ET


def words(picture: str) -> list[str]:
    return [each.text or "" for each in ET.fromstring(picture).iter("{http://www.w3.org/2000/svg}text")]
