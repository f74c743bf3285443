"""Relationships: how a role names the roles it works with, without knowing who or where they are."""

from __future__ import annotations

import typing
from typing import Any

import msgspec

from rolecall.core.annotations import class_hints, members_of, type_name
from rolecall.core.endpoints import EventOverflow
from rolecall.core.errors import DeclarationError
from rolecall.core.groups import EventHandler, Group, MemberHandler
from rolecall.core.role import Role
from rolecall.core.topics import Handles, UnboundTopic, marked


class RelationshipDeclaration(msgspec.Struct, frozen=True):
    """A relationship a role class declares: its attribute, the configured name, and what its members are."""

    attribute: str
    name: str
    many: bool
    role_class: Any
    optional: bool = False


class Relationship:
    """The descriptor behind `one()` and `many()`."""

    def __init__(self, name: str | None, many: bool, optional: bool = False) -> None:
        self.name, self.many = name, many
        self.optional = optional
        self.attribute = ""

    def __set_name__(self, owner: type, name: str) -> None:
        self.attribute = name
        self.name = self.name or name

    def __get__(self, obj: Any, owner: type) -> Any:
        if obj is None:
            return self
        if self.many:
            return obj._host.group(self.attribute)
        found = obj._host.proxies.get(self.attribute)
        return found if found is not None else obj._host.single(self.attribute)

    def on(self, topic: object, *, where: Any = None, capacity: int = 64, overflow: EventOverflow = "wait") -> Any:
        """Mark a method as a handler of a topic of the members."""
        if not isinstance(topic, UnboundTopic):
            problem = f"{topic!r} is not a topic of a role class"
            raise DeclarationError("on(...)", problem, hint="Write it as `Trainer.trained`")

        def mark(handler: EventHandler[Any]) -> EventHandler[Any]:
            return marked(handler, Handles(self, topic.name, topic.topic.type, where, capacity, overflow))

        return mark

    def on_join(self, handler: MemberHandler) -> MemberHandler:
        """Mark a method to be called with every member: those there at the start, then those that join."""
        return marked(handler, Handles(self, "join", capacity=1024, membership=True))

    def on_late_join(self, handler: MemberHandler) -> MemberHandler:
        """Mark a method to be called with every member that joins or returns after the role has started."""
        return marked(handler, Handles(self, "late join", capacity=1024, membership=True))

    def on_leave(self, handler: MemberHandler) -> MemberHandler:
        """Mark a method to be called with every member that leaves."""
        return marked(handler, Handles(self, "leave", capacity=1024, membership=True))

    def declaration(self, owner: type) -> RelationshipDeclaration:
        """Return what the annotation of `owner` says about the members.

        Raises:
            DeclarationError: the annotation is missing, cannot be resolved or is no role class.
        """
        place = f"{type_name(owner)}.{self.attribute}"
        wanted = "rc.Group[SomeRole] = rc.many()" if self.many else "SomeRole = rc.one()"
        try:
            hints = class_hints(owner, self.attribute) or [Any]
        except NameError as error:
            raise DeclarationError(place, f"its annotation cannot be resolved: {error}") from error
        members: list[type[Role]] = []
        for hint in hints:
            grouped = typing.get_origin(hint) is Group
            member = None if grouped != self.many else typing.get_args(hint)[0] if grouped else hint
            if not (isinstance(member, type) and issubclass(member, Role)):
                problem = "it has no annotation" if hint is Any else f"its annotation is {type_name(hint)}"
                raise DeclarationError(place, problem, hint=f"Write `{self.attribute}: {wanted}`")
            members.append(member)
        return RelationshipDeclaration(
            self.attribute, self.name or self.attribute, self.many, _narrowest(place, members), self.optional
        )


def _narrowest(place: str, members: list[type[Role]]) -> type[Role]:
    """Return the class that is all of those which a role and its extensions declare."""
    for member in members:
        if all(issubclass(member, other) for other in members):
            return member
    found = " and ".join(map(type_name, members))
    attribute = place.rpartition(".")[2]
    hint = f"Give the extension an attribute of its own, as in `others: ... = rc.many({attribute!r})`"
    raise DeclarationError(place, f"the role and its extensions declare its members as {found}", hint=hint)


def named_marks(handler: Any) -> list[Handles]:
    """Return the marks of a method, each with the attribute of its relationship."""
    marks: list[Handles] = getattr(handler, "__rolecall_handles__", [])
    return [
        msgspec.structs.replace(mark, relationship=mark.relationship.attribute)
        if isinstance(mark.relationship, Relationship)
        else mark
        for mark in marks
    ]


def one(name: str | None = None) -> Any:
    """Declare a relationship to one role: `server: Server = rc.one()`.

    Args:
        name: the configured relationship, where it is not the attribute's name. A name that is not configured
            means the role of that name on the same node.
    """
    return Relationship(name, many=False)


def many(name: str | None = None, *, optional: bool = False) -> Any:
    """Declare a relationship to any number of roles: `trainers: rc.Group[Trainer] = rc.many()`.

    Args:
        name: the configured relationship, where it is not the attribute's name; several attributes may see
            the same roles as different types.
        optional: the group is empty if the application does not configure the relationship, and the classes of its
            members are not checked before the run.
    """
    return Relationship(name, many=True, optional=optional)


def declared_relationships(cls: type) -> dict[str, RelationshipDeclaration]:
    """Return the relationships a role class declares, by attribute."""
    return {attribute: found.declaration(cls) for attribute, found in members_of(cls, Relationship).items()}
