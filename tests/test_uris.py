"""Tests of hiding the secrets in URIs."""

import pickle

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_ray.uris import SecretUri, masked, masked_in, without_secrets


@pytest.mark.parametrize(
    "uri",
    [
        "/mnt/a:b@c?d=e",
        "/mnt/s3:/what?x",
        "s3://b/a@b?region=eu&endpoint_override=http://h:1",
        "gs://anonymous@b/x",
        "hdfs://me@h:8020/x",
        "abfs://container@account/x",
    ],
)
def test_location_without_a_secret_is_unchanged(uri: str) -> None:
    assert masked(uri) == without_secrets(uri) == masked_in(uri, uri) == uri


@pytest.mark.parametrize(
    "uri, shown, usable",
    [
        ("s3://k:s@b/x?region=eu", "s3://***@b/x?region=eu", "s3://b/x?region=eu"),
        ("s3://k:s@b/x@y", "s3://***@y", "s3://b/x@y"),
        ("abfs://c@a/x?sv=1&sig=s%3D", "abfs://c@a/x?sv=***&sig=***", "abfs://c@a/x"),
        ("https://token@h/x?bare==", "https://***@h/x?***", "https://h/x"),
        ("s3://b?endpoint_override=k:s@h", "s3://b?endpoint_override=***", "s3://b"),
    ],
)
def test_secrets_are_masked_or_left_out(uri: str, shown: str, usable: str) -> None:
    assert (masked(uri), without_secrets(uri)) == (shown, usable)
    copy = pickle.loads(pickle.dumps(SecretUri(uri)))
    assert f"{copy}" == str(copy) == uri and repr(copy) == repr(shown)


@given(st.text("/@:?#&=% \n'\\[1"), st.sampled_from(["@b/x", "@b?sig=hush@hush", "/b"]))
def test_password_with_any_characters_is_masked(middle: str, end: str) -> None:
    if "@" in end or "@" not in middle:  # or nothing tells the password's end from a bucket
        uri = f"s3://key:hush{middle}hush{end}"
        assert "hush" not in masked(uri) + masked_in(f"{uri} {uri!r}", uri)
