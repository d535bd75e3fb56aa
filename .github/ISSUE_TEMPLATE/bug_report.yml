name: Bug report
description: Report a problem with morpheus or forest-agent.
body:
  - type: markdown
    attributes:
      value: Do not report a vulnerability here. Use **Report a vulnerability** on the **Security** tab.
  - type: textarea
    id: problem
    attributes:
      label: What happened?
      description: Include the commands that you ran, their output, and what you expected.
    validations:
      required: true
  - type: textarea
    id: environment
    attributes:
      label: Versions and environment
      description: >-
        Give the output of `morpheus --version` or `forest-agent --version`, the version of nats-server or NimsForest,
        and where the forest runs (local, ssh, Hetzner Cloud or set up by hand).
    validations:
      required: true
  - type: textarea
    id: bundle
    attributes:
      label: Support bundle
      description: >-
        If the forest exists, run `morpheus doctor FOREST --bundle bundle.json`, and attach the file. Passwords, keys
        and the values of variables are redacted, but addresses and names are not, so read it before you publish it.
        Without morpheus, attach the output of `forest-agent status` and `journalctl -u forest-agent`, after checking
        it for secrets.
