"""Makes the folder in LINKLESS a volume without links, for every Python process of a job."""

import errno
import os


def refusing(make_link):
    def link(source, target, *args, **kwargs):
        if os.path.abspath(target).startswith(volume := os.environ["LINKLESS"]):
            with open(f"{volume}/refused", "a") as refused:
                print(target, file=refused)
            raise OSError(errno.EOPNOTSUPP, os.strerror(errno.EOPNOTSUPP))
        make_link(source, target, *args, **kwargs)

    return link


os.link, os.symlink = refusing(os.link), refusing(os.symlink)
