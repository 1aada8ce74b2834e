"""Completes a client's arguments from the environment and AWS profiles."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass

from ._native import aws_settings


@dataclass(frozen=True, repr=False)
class Settings:
    http: str | None
    access_key: str
    secret_key: str
    session_token: str | None
    region: str
    ca_bundle: str | None


def resolve(given: Mapping[str, str | None], discover: bool, needs_address: bool) -> Settings:
    profile = given["profile"]
    environment: Mapping[str, str] = {} if profile else os.environ
    access_key = given["access_key"] or environment.get("AWS_ACCESS_KEY_ID")
    secret_key = given["secret_key"] or environment.get("AWS_SECRET_ACCESS_KEY")
    session_token = given["session_token"] or (None if given["access_key"] else environment.get("AWS_SESSION_TOKEN") or environment.get("AWS_SECURITY_TOKEN"))
    needs_keys = not access_key and not secret_key
    # A client with its own address and keys must not pick up the region of an unrelated profile.
    found = aws_settings(profile, needs_keys) if profile or discover or needs_address or needs_keys else {}
    if needs_keys:
        access_key = found["access_key"]
        secret_key = found["secret_key"]
        session_token = given["session_token"] or found["session_token"]
    if not access_key:
        raise ValueError("access_key is required: pass it, or set AWS_ACCESS_KEY_ID")
    if not secret_key:
        raise ValueError("secret_key is required: pass it, or set AWS_SECRET_ACCESS_KEY")
    http = found["http"] if needs_address else given["http"]
    if needs_address and not http:
        raise ValueError("no address: set AWS_ENDPOINT_URL or the AWS profile's endpoint_url, or pass an endpoint (verbs:…, shm:…, tcp:…) or http=…")
    region = given["region"] or os.environ.get("AWS_REGION") or os.environ.get("AWS_DEFAULT_REGION") or found.get("region") or "us-east-1"
    return Settings(http, access_key, secret_key, session_token or None, region, found.get("ca_bundle"))
