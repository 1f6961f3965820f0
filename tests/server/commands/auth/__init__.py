"""Tests of users, logins and authorization."""
