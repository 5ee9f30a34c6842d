"""Tests of a pool's cache settings in cluster.toml."""

import pytest

from agent.config.errors import ConfigError
from tests.kits.haproxy.test_toml import WEB, read


@pytest.mark.parametrize(
    ("other", "setting", "message"),
    [
        ('protocol = "tcp"', "cache_mib = 64", 'requires protocol = "http"'),
        ("cache_mib = 64", 'forward = "nat"', 'requires protocol = "tcp" or "udp"'),
        ("", 'cache_paths = ["/static/*"]', "requires cache_mib"),
        ("", "cache_mib = 0", "from 4 to"),
        ("", "cache_mib = 4096", "from 4 to"),
        ("cache_mib = 64", 'cache_paths = ["*.css"]', "a URL path"),
        ("cache_mib = 64", 'cache_paths = ["/app.js?v=*"]', 'can never match, because it contains "?"'),
        ("cache_mib = 64", 'cache_paths = ["/a/../b/*"]', "can never match"),
    ],
)
def test_unusable_cache_setting_is_rejected_with_line(other: str, setting: str, message: str) -> None:
    text = WEB.replace("[pool.shop]", f"[pool.shop]\n{other}\n{setting}")
    with pytest.raises(ConfigError) as rejected:
        read(text)
    (problem,) = rejected.value.problems
    assert problem.line == text.splitlines().index(setting) + 1
    assert message in problem.message
