# A Telegram bot that answers the chats in TELEGRAM_CHATS. See docs/guides/webhooks.md.
sources:
  # Only the path keeps others from posting messages, so replace RANDOM. NimsForest expands no variable in a path.
  telegram: { type: telegram, path: /telegram/RANDOM, publishes: river.telegram, bot_token: "${TELEGRAM_BOT_TOKEN}" }
trees:
  telegram: { watches: river.telegram, publishes: song.incoming, script: telegram.lua }
nims:
  chat: { subscribes: song.incoming, publishes: song.answer, prompt: chat.md }
treehouses:
  reply: { subscribes: song.answer, publishes: song.telegram.reply, script: reply.lua }
songbirds:
  telegram: { type: telegram, listens: "song.telegram.>", bot_token: "${TELEGRAM_BOT_TOKEN}" }
