"""Extraction of the `<text>` elements of an SVG image, for tests of charts."""

from xml.etree import ElementTree as ET


def svg_texts(svg: str) -> list[str]:
    return [element.text or "" for element in ET.fromstring(svg).iter("{http://www.w3.org/2000/svg}text")]
