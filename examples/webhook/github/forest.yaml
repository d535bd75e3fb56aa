# Publishes GitHub's events on the subject repo.events. See docs/guides/webhooks.md.
sources:
  github:
    type: http_webhook
    path: /github
    publishes: river.github
    secret: "${GITHUB_WEBHOOK_SECRET}"
    headers: [X-GitHub-Event, X-GitHub-Delivery]
trees:
  github: { watches: river.github, publishes: repo.events, script: github.lua }
