# The account audit copies a stream of the account shop. A source or a mirror needs all three exports and imports.
#
# The first export lets audit read all streams of shop, and delete their consumers. Without the last one, the copy stops
# after 2 MB.
name: grove
accounts:
  shop:
    streams:
      ORDERS: { subjects: ["orders.>"] }
    exports:
      - { service: "$JS.API.CONSUMER.>", response_type: stream, accounts: [audit] }
      - { stream: "copy.>", accounts: [audit] }
      - { service: "$JS.FC.>", accounts: [audit] }
  audit:
    imports:
      - { service: { account: shop, subject: "$JS.API.CONSUMER.>" }, to: "shop.API.CONSUMER.>" }
      - { stream: { account: shop, subject: "copy.>" } }
      - { service: { account: shop, subject: "$JS.FC.>" } }
    streams:
      COPY: { sources: [{ name: ORDERS, external: { api: shop.API, deliver: copy } }] }
