"""Parses and validates user input, for nodes, participants and the command line.

addresses           hosts, ports and URLs
names               names of clusters, nodes, participants and branches
environment         environment variables
files               paths, and files that hold secrets
file_changes        detects files that have changed since they were loaded
pem                 explains common mistakes in certificate and key files
certificate_errors  the exceptions that a malformed certificate causes
json_text           JSON, without rounding numbers
annotations         the members of unions, and the fields of classes
type_expressions    replaces aliases and type variables in annotations
conversion          converts JSON values to annotated types
scalars             converts numbers, durations, bytes and enum members
containers          converts lists and dicts item by item
parts               walks the fields and items of a value, and assembles objects
mismatch            the error that conversion raises
converted_keys      the dict that conversion returns if it has changed the keys
pydantic_output     turns what a Pydantic model writes into input that it accepts
table_models        special cases for SQLModel's table classes
web_forms           notices a form field that loses some of its values
renamed_fields      notices a stored value whose class has had a field renamed
round_trip          checks that a typed value would arrive unchanged
references          references in a saga's payloads to the results of earlier steps
false_approvals     notices an approval of a saga step that was probably meant as a refusal

Each module rejects bad input with a message that says what is wrong.
"""
