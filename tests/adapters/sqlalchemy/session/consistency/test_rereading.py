"""Invariants see the stored children, for every shape of relationship."""

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd.errors import BrokenRuleAggregateError
from pragmatic_ddd_app import (
    AggregateRoot,
    Application,
    DomainEvent,
    Versioned,
    check_invariants,
    commands_in,
    invariant,
)
from tests.support.databases import EVERY_DATABASE, own_database


class Mounted(DomainEvent, name="disk.mounted"):
    pass


class Base(orm.DeclarativeBase):
    pass


def key_of_disk():
    return (
        sa.Column("host", sa.String(10)),
        sa.Column("disk_id", sa.Integer),
        sa.ForeignKeyConstraint(["host", "disk_id"], ["disks.host", "disks.id"]),
    )


class Node(Base):
    __table__ = sa.Table(
        "nodes",
        Base.metadata,
        sa.Column("id", sa.Integer, primary_key=True),
        sa.Column("kind", sa.String(10)),
        sa.Column("parent_id", sa.ForeignKey("nodes.id")),
        *key_of_disk(),
    )
    __mapper_args__ = {"polymorphic_on": "kind", "polymorphic_identity": "folder"}  # noqa: RUF012  # SQLAlchemy's
    nodes = orm.relationship(
        "Node", cascade="all", collection_class=set, lazy="joined", join_depth=1
    )

    def used(self):
        return sum(node.used() for node in self.nodes)


class File(Node):
    __tablename__ = "files"
    __mapper_args__ = {"polymorphic_identity": "file"}  # noqa: RUF012  # as above
    id = orm.mapped_column(sa.ForeignKey("nodes.id"), primary_key=True)
    size = orm.mapped_column(sa.Integer)

    def used(self):
        return self.size


class Quota(Base):
    __table__ = sa.Table(
        "quotas", Base.metadata, sa.Column("size", sa.Integer, primary_key=True), *key_of_disk()
    )


class Tag(Base):
    __tablename__ = "tags"
    id = orm.mapped_column(sa.Integer, primary_key=True)


links = sa.Table("links", Base.metadata, sa.Column("tag", sa.ForeignKey("tags.id")), *key_of_disk())


class Disk(Base, Versioned, AggregateRoot, name="disk"):
    __tablename__ = "disks"
    host = orm.mapped_column(sa.String(10), primary_key=True)
    id = orm.mapped_column(sa.Integer, primary_key=True)
    nodes = orm.relationship(Node, cascade="all", collection_class=orm.attribute_keyed_dict("id"))
    files = orm.relationship(File, viewonly=True)
    quota = orm.relationship(Quota, cascade="all", uselist=False)
    tags = orm.relationship(Tag, secondary=links, backref="disks")
    node_count = orm.column_property(
        sa.select(sa.func.count(Node.id))
        .where(Node.host == host)
        .correlate_except(Node)
        .scalar_subquery()
    )

    @invariant("is full")
    def fits(self):
        limit = self.quota.size if self.quota else 10
        return sum(node.used() for node in self.nodes.values()) <= limit

    @invariant("too many files")
    def has_few_files(self):
        return len(self.files) < 2

    @invariant("too many nodes")
    def has_few_nodes(self):
        return self.node_count < 3

    @invariant("too many tags")
    def has_few_tags(self):
        return len(self.tags) < 2


ON_DISK = {"host": "a", "disk_id": 1}


@pytest.fixture(scope="module", params=EVERY_DATABASE)
def app(request, tmp_path_factory):
    with own_database(request.param, tmp_path_factory.mktemp("rereading")) as url:
        app = Application.service(
            "shop", sa.create_engine(url), metadata=sa.MetaData(), events=[Mounted], roles=[]
        )
        Base.metadata.create_all(app.engine)
        with app.session() as session:
            nodes = {1: Node(id=1, nodes={File(id=2, size=2)}), 3: File(id=3, size=2)}
            session.add(Disk(host="a", id=1, nodes=nodes, tags=[Tag(id=1)]))
            session.add(Disk(host="b", id=2))
            session.commit()
        yield app
        app.engine.dispose()


@pytest.fixture
def session(app):
    with app.session() as session:
        yield session


@pytest.fixture
def disk(session):
    """Return a disk that is completely loaded, and that the transaction has already written."""
    disk = session.get(Disk, ("a", 1))
    commands_in(session).execute(disk, lambda disk: setattr(disk.nodes[3], "size", 3))
    return disk


@pytest.mark.parametrize(
    ("new_row", "codes"),
    [
        (lambda disk: File(id=9, parent_id=1, size=6), ["fits"]),
        (lambda disk: Quota(size=4, **ON_DISK), ["fits"]),
        (lambda disk: File(id=9, size=6, **ON_DISK), ["fits", "has_few_files", "has_few_nodes"]),
        (lambda disk: Tag(id=9, disks=[disk]), ["has_few_tags"]),
    ],
)
def test_a_row_that_bypasses_its_collection_counts_until_it_is_rolled_back(
    session, disk, new_row, codes
):
    with pytest.raises(BrokenRuleAggregateError) as raised:
        commands_in(session).execute(disk, lambda disk: session.add(new_row(disk)))

    assert [error.code for error in raised.value] == codes
    check_invariants(disk)


def test_a_stale_column_of_a_subclass_is_reread(session, disk):
    session.execute(sa.text("UPDATE files SET size = 8 WHERE id = 2"))
    with pytest.raises(BrokenRuleAggregateError, match="is full"):
        session.commit()


def test_a_global_filter_of_the_session_still_applies(session, disk):
    @sa.event.listens_for(session, "do_orm_execute")
    def hide_deleted(execution):
        execution.statement = execution.statement.options(
            orm.with_loader_criteria(Node, Node.id != 9)
        )

    commands_in(session).execute(disk, lambda _: session.add(File(id=9, parent_id=1, size=50)))

    assert disk.nodes[1].used() == 2


def test_the_number_of_queries_does_not_grow_with_the_number_of_children(session, disk):
    statements = []
    sa.event.listen(session, "do_orm_execute", statements.append)
    counts = []
    for ids in (range(10, 12), range(20, 40)):
        statements.clear()
        files = [File(id=file_id, size=0) for file_id in ids]
        commands_in(session).execute(
            disk, lambda disk, files=files: disk.nodes[1].nodes.update(files)
        )
        counts.append(len(statements))

    assert counts[0] == counts[1]
