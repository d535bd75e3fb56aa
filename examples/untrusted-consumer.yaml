# The user courier can fetch and acknowledge the messages of one pull consumer in another account, and sees nothing else.
# Its client sets the JetStream API prefix to `shop.API`, and binds to the consumer `shipping`.
#
# Keep both subjects for acknowledgements. A server uses the longer one with its feature flag `js_ack_fc_v2`, which is
# planned as the default of 2.16.
name: grove
accounts:
  shop:
    users: { storefront: { unrestricted: true } }
    streams:
      ORDERS: { subjects: ["orders.>"], consumers: { shipping: {} } }
    exports:
      - { service: "$JS.API.CONSUMER.MSG.NEXT.ORDERS.shipping", response_type: stream, accounts: [partner] }
      - { service: "$JS.API.CONSUMER.INFO.ORDERS.shipping", accounts: [partner] }
      - { service: "$JS.ACK.ORDERS.shipping.>", accounts: [partner] }
      - { service: "$JS.ACK.*.*.ORDERS.shipping.>", accounts: [partner] }
  partner:
    users: { courier: { unrestricted: true } }
    limits: { max_file: 1MiB, max_mem: 1MiB, max_streams: 1 }
    imports:
      - service: { account: shop, subject: "$JS.API.CONSUMER.MSG.NEXT.ORDERS.shipping" }
        to: shop.API.CONSUMER.MSG.NEXT.ORDERS.shipping
      - service: { account: shop, subject: "$JS.API.CONSUMER.INFO.ORDERS.shipping" }
        to: shop.API.CONSUMER.INFO.ORDERS.shipping
      - service: { account: shop, subject: "$JS.ACK.ORDERS.shipping.>" }
      - service: { account: shop, subject: "$JS.ACK.*.*.ORDERS.shipping.>" }
