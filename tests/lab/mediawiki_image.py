"""Build the root image of guests that have the packages of examples/mediawiki (`make lab-mediawiki`).

The nodes and the application servers share the image. The wiki is not installed in it.
"""

from tests.lab import debian, image

PACKAGES = ("haproxy", "mediawiki", "nfs-common", "nfs-kernel-server", "nftables", "php-mysql")
# The packages' timers would only add load.
_PREPARE = """
rm "$1"/etc/systemd/system/timers.target.wants/*
echo ServerName wiki.test >"$1/etc/apache2/conf-enabled/lab.conf"
"""
ROOT = debian.RootImage(
    "mediawiki", 3072, (*debian.MARIADB.packages, *PACKAGES), debian.MARIADB.prepare + _PREPARE
)

if __name__ == "__main__":
    image.build_if_possible(image.unsupported_reason() or debian.unsupported_reason(), ROOT.build)
