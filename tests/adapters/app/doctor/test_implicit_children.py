"""``doctor`` notes the relationships that only an invariant makes part of an aggregate."""

import contextlib
import io
import json
import sys
import types

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import AggregateRoot, invariant
from pragmatic_ddd_app import Application, Versioned
from pragmatic_ddd_cli import main
from pragmatic_ddd_sqlalchemy.operations.doctor.checks import CHECKS

OUTSIDE = {"info": {"pragmatic_ddd.child": False}}
INSIDE = {"info": {"pragmatic_ddd.child": True}}


@pytest.fixture
def base():
    class Base(orm.DeclarativeBase):
        id: orm.Mapped[int] = orm.mapped_column(primary_key=True)

    yield Base
    Base.registry.dispose()  # other tests configure all mappers, and some here are invalid


def an_account(base, *, has_invariant=True, **options):
    class Account(base, Versioned, AggregateRoot, name="implicit.account"):
        __tablename__ = "accounts"
        posts = orm.relationship("Post", **options)

        if has_invariant:

            @invariant("an account has an id")
            def has_id(self) -> bool:
                return self.id is not None

    return Account


def a_post(base):
    class Post(base):
        __tablename__ = "posts"
        account_id = orm.mapped_column(sa.ForeignKey("accounts.id"))

    return Post


def a_reply(base):
    class Reply(base):
        __tablename__ = "replies"
        post_id = orm.mapped_column(sa.ForeignKey("posts.id"))
        post = orm.relationship("Post", backref="replies")

    return Reply


def notes_about(base, *_models):
    """Run the command. The registry refers to the models weakly, so the caller passes them."""
    with pytest.MonkeyPatch.context() as patch, contextlib.redirect_stdout(io.StringIO()) as out:
        app = an_app(base)
        patch.setitem(sys.modules, "implicit", types.SimpleNamespace(app=app))
        skipped = [f"--skip={check}" for check in CHECKS if check != "aggregates"]
        exit_code = main(["doctor", "--app", "implicit:app", "--strict", "--json", *skipped])
    app.store.close()
    assert exit_code == 0
    return [f"{note['problem']}: {note['fix']}" for note in json.loads(out.getvalue())["notes"]]


def an_app(base):
    engine = sa.create_engine("sqlite://", poolclass=sa.NullPool)
    return Application.service("implicit", engine, metadata=base.metadata, roles=[])


def test_relationships_and_backrefs_are_named_at_any_depth(base):
    (note,) = notes_about(base, an_account(base), a_post(base), a_reply(base))

    assert note.startswith("Account has an invariant")
    assert ": Account.posts, Post.replies;" in note
    assert 'info={"pragmatic_ddd.child": False}' in note


@pytest.mark.parametrize(
    "options",
    [{"cascade": "all"}, OUTSIDE, INSIDE, {"viewonly": True}, {"has_invariant": False}],
    ids=str,
)
def test_a_correct_model_gets_no_note(base, options):
    assert notes_about(base, an_account(base, **options), a_post(base)) == []


def test_a_relationship_of_an_intended_child_is_named(base):
    (note,) = notes_about(base, an_account(base, cascade="all"), a_post(base), a_reply(base))

    assert ": Post.replies;" in note


def test_a_relationship_outside_the_aggregate_is_not_named(base):
    assert notes_about(base, an_account(base, **OUTSIDE), a_post(base), a_reply(base)) == []


def test_references_links_and_other_roots_are_not_named(base):
    account = an_account(base, cascade="all", foreign_keys="Post.account_id")
    likes = sa.Table(
        "likes",
        base.metadata,
        sa.Column("account_id", sa.ForeignKey("accounts.id")),
        sa.Column("post_id", sa.ForeignKey("posts.id")),
    )
    account.liked_posts = orm.relationship("Post", secondary=likes)
    account.pinned_post_id = orm.mapped_column(sa.ForeignKey("posts.id"))
    account.pinned_post = orm.relationship("Post", foreign_keys="Account.pinned_post_id")

    class Invoice(base, Versioned, AggregateRoot, name="implicit.invoice"):
        __tablename__ = "invoices"
        account_id = orm.mapped_column(sa.ForeignKey("accounts.id"))
        account = orm.relationship("Account", backref="invoices")

    assert notes_about(base, account, a_post(base), Invoice) == []


def test_an_inherited_relationship_is_named_once(base):
    class TrialAccount(an_account(base)): ...

    (note,) = notes_about(base, TrialAccount, a_post(base))

    assert note.count("Account.posts") == 1


def test_a_related_model_can_be_imported_after_the_check(base):
    account = an_account(base)
    assert notes_about(base, account) == []

    post = a_post(base)

    assert account(posts=[post(id=7)]).posts[0].id == 7


def test_a_program_can_define_a_link_table_after_running_the_checks(base):
    account = an_account(base, secondary="likes")
    post = a_post(base)
    app = an_app(base)
    app.run_checks(skip=set(CHECKS) - {"aggregates"})
    app.store.close()

    sa.Table(
        "likes",
        base.metadata,
        sa.Column("account_id", sa.ForeignKey("accounts.id")),
        sa.Column("post_id", sa.ForeignKey("posts.id")),
    )

    assert account(posts=[post(id=7)]).posts[0].id == 7


def test_an_invalid_mapping_does_not_fail_the_check(base):
    assert notes_about(base, an_account(base, back_populates="missing"), a_post(base)) == []
