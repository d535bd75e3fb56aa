# Production and staging on one forest. Each account has its own ORDERS, and sees only the prices of the other.
# See docs/guides/users.md. Before the first apply, run `export STAGING_PASSWORD=...`.
name: shop
provider: local
nodes: 3

accounts:
  production:
    streams:
      ORDERS:
        subjects: ["orders.>"]
        max_age: 30d
        consumers:
          billing: {ack_wait: 1m, max_deliver: 5}
    kv:
      config: {history: 5}
    objects:
      invoices: {}
    exports:
      - {stream: "prices.>", accounts: [staging]}
    users:
      storefront:
        publish: ["orders.>", "prices.>"]
        kv: {config: write}
      billing:
        consume: [ORDERS/billing]
        kv: {config: read}
        objects: {invoices: write}

  staging:
    limits: {max_file: 1GiB, max_streams: 10}
    streams:
      ORDERS:
        subjects: ["orders.>"]
        max_age: 1d
    imports:
      - stream: {account: production, subject: "prices.>"}
    users:
      tester:
        password: "${STAGING_PASSWORD}"
        unrestricted: true
