"""The site. docs/design/architecture.md maps its folders."""
