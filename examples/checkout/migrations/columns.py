"""Short names for what autogenerate repeats in the library's tables. Revisions depend on them."""

from typing import Any

import sqlalchemy as sa
from sqlalchemy.dialects import mysql

LONG_TEXT = sa.Text().with_variant(
    mysql.LONGTEXT(charset="utf8mb4", collation="utf8mb4_bin"), "mariadb", "mysql"
)
INSTANT = sa.DateTime(timezone=True).with_variant(mysql.DATETIME(fsp=6), "mariadb", "mysql")
INNODB: dict[str, Any] = {
    f"{dialect}_{option}": value
    for dialect in ("mariadb", "mysql")
    for option, value in [("charset", "utf8mb4"), ("collate", "utf8mb4_bin"), ("engine", "InnoDB")]
}


def text(length: int) -> sa.Text:
    varchar = mysql.VARCHAR(length, charset="utf8mb4", collation="utf8mb4_bin")
    return sa.Text().with_variant(varchar, "mariadb", "mysql")
