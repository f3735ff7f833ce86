"""The page of `outlast compare --report` in a real browser: legible everywhere, and by everybody."""

from pathlib import Path
from typing import Any

import pytest

from outlast.cluster.cli import main
from tests.support.browser import Tab, chromium, new_tab

pytestmark = pytest.mark.tools

OVERLAPS = """
[...document.querySelectorAll('svg')].flatMap((picture) => {
  const frame = picture.getBoundingClientRect();
  const texts = [...picture.querySelectorAll('text')].map((text) => [text.textContent, text.getBoundingClientRect()]);
  const meet = (one, other) => Math.min(one.right, other.right) - Math.max(one.left, other.left) > 1
    && Math.min(one.bottom, other.bottom) - Math.max(one.top, other.top) > 4;
  return texts.flatMap(([says, box], number) => [
    ...(box.left < frame.left - 1 || box.right > frame.right + 1 ? [`${says} is cut`] : []),
    ...(box.bottom > frame.bottom + 1 ? [`${says} is below the picture`] : []),
    ...(box.height < 10 ? [`${says} is too small`] : []),
    ...texts.slice(number + 1).filter(([, other]) => meet(box, other)).map(([other]) => `${says} on ${other}`)]);
})
"""
CONTRASTS = """
(() => {
  const light = (colour) => {
    const [red, green, blue] = colour.match(/[\\d.]+/g).map((part) => part / 255)
      .map((part) => part <= 0.04045 ? part / 12.92 : ((part + 0.055) / 1.055) ** 2.4);
    return 0.2126 * red + 0.7152 * green + 0.0722 * blue + 0.05;
  };
  return [...document.querySelectorAll('.squares td')].map((square) => {
    const style = getComputedStyle(square);
    const [one, other] = [light(style.color), light(style.backgroundColor)];
    return Math.max(one, other) / Math.min(one, other);
  });
})()
"""


@pytest.fixture(scope="module")
def page(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("report") / "report.html"
    assert main(["compare", "--protocol", "single,outlast,3pc", "--seeds", "1", "--report", str(path)]) == 0
    return path


@pytest.mark.long
async def test_the_page_is_legible_on_phones_in_dark_mode_and_with_a_screen_reader(page: Path, tmp_path: Path) -> None:
    with chromium(tmp_path / "profile") as address:
        async with new_tab(address) as tab:
            for width, dark in ((360, True), (360, False), (1280, True), (1280, False)):
                await tab.look(width, 800, dark=dark, mobile=width < 500)
                await tab.go(page.as_uri())
                assert await tab.run("document.documentElement.scrollWidth <= innerWidth")
                assert await tab.run(OVERLAPS) == []
                assert min(await tab.run(CONTRASTS)) > 4.5
            assert {request["url"] for request in tab.requests} == {page.as_uri()}
            assert tab.complaints == []
            await _can_be_heard(tab)


async def _can_be_heard(tab: Tab) -> None:
    tree = (await tab.call("Accessibility.getFullAXTree"))["nodes"]

    def of(*roles: str) -> list[dict[str, Any]]:
        return [each for each in tree if each.get("role", {}).get("value") in roles]

    pictures = of("img", "image")
    assert len(pictures) == await tab.run("document.querySelectorAll('svg').length") == 6
    assert all(each["name"]["value"] and each["description"]["value"] for each in pictures)
    assert {each["name"]["value"] for each in of("rowheader")} >= {"2PC, one coordinator", "2PC, Outlast", "3PC"}
    assert len(of("table")) == 4
