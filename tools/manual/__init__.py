"""Builds the documentation site for `tools/site`: generates the references from the code, and prepares the Markdown pages for Zensical."""
