# `cargo xtask check` compares the schema with baseline.binpb. See docs/reference/compatibility.md.
version: v2
modules:
  - {path: ., excludes: [api]}
breaking:
  use:
    # The strictest category. Names are part of policy files, backups and audit records, and generated Python code
    # depends on the file that defines a message.
    - FILE
