# Answers the messages of a Telegram bot. See docs/guides/webhooks.md.
sources:
  # Only the path keeps others from posting messages, so replace RANDOM. NimsForest expands no variable in a path.
  telegram: { type: telegram, path: /telegram/RANDOM, publishes: river.telegram, bot_token: "${TELEGRAM_BOT_TOKEN}" }
trees:
  telegram: { watches: river.telegram, publishes: song.incoming, script: telegram.lua }
nims:
  chat: { subscribes: song.incoming, publishes: "song.telegram.{chat_id}", prompt: chat.md }
songbirds:
  telegram: { type: telegram, listens: "song.telegram.>", bot_token: "${TELEGRAM_BOT_TOKEN}" }
