"""Flask-Session, whose source distribution has no tests."""

import flask
import pytest
import redis
from flask_session import Session


@pytest.fixture
def client(url):
    with redis.Redis.from_url(url) as client:
        yield client


@pytest.fixture
def app(client):
    app = flask.Flask(__name__)
    app.config.update(SESSION_TYPE="redis", SESSION_REDIS=client, PERMANENT_SESSION_LIFETIME=100)
    Session(app)

    @app.post("/visit")
    def visit():
        flask.session["visits"] = flask.session.get("visits", 0) + 1
        return str(flask.session["visits"])

    @app.post("/logout")
    def logout():
        flask.session.clear()
        return ""

    return app


def test_each_browser_has_its_own_session(app):
    one, other = app.test_client(), app.test_client()
    assert [browser.post("/visit").text for browser in (one, one, other, one)] == list("1213")


def test_session_has_a_lifetime(app, client):
    app.test_client().post("/visit")
    (key,) = client.keys("session:*")
    assert 90 < client.ttl(key) <= 100


def test_cleared_session_is_deleted(app, client):
    browser = app.test_client()
    browser.post("/visit")
    assert client.dbsize() == 1
    browser.post("/logout")
    assert client.dbsize() == 0
