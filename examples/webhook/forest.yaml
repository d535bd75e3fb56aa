# NimsForest's own configuration, which a spec names in `engine.files`. See docs/guides/webhooks.md.
sources:
  shop: { type: http_webhook, path: /shop, publishes: river.shop, secret: "${SHOP_SECRET}" }
trees:
  shop: { watches: river.shop, publishes: payment.completed, script: shop.lua }
