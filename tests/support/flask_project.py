"""A Flask application whose `Account` model maps the table of the benches and banks."""

from contextlib import contextmanager
from types import SimpleNamespace

from flask import Flask
from flask_sqlalchemy import SQLAlchemy


@contextmanager
def flask_project(url):
    app = Flask(__name__)
    app.config.update(SQLALCHEMY_DATABASE_URI=url, SQLALCHEMY_BINDS={"audit": "sqlite://"})
    db = SQLAlchemy(app)

    class Account(db.Model):
        name = db.Column(db.String(20), primary_key=True)
        balance = db.Column(db.Integer)

    class Audit(db.Model):
        __bind_key__ = "audit"
        id = db.Column(db.Integer, primary_key=True)

    def account(name):
        return Account.query.filter_by(name=name).one()

    try:
        yield SimpleNamespace(app=app, db=db, Account=Account, Audit=Audit, account=account)
    finally:
        with app.app_context():
            for engine in db.engines.values():
                engine.dispose()
