"""Verification, salvage and backup."""
