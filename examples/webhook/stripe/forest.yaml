# Turns Stripe's successful payments into tasks. See docs/guides/webhooks.md.
sources:
  # NimsForest expects Stripe's kind of signature only if the path contains "stripe".
  stripe: { type: http_webhook, path: /stripe, publishes: river.stripe, secret: "${STRIPE_WEBHOOK_SECRET}" }
trees:
  stripe: { watches: river.stripe, publishes: payment.completed, script: stripe.lua }
