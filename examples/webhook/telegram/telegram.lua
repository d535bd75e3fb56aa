local admitted = {}
for id in assert(os.getenv("TELEGRAM_CHATS"), "TELEGRAM_CHATS is not set"):gmatch("%-?%d+") do
  admitted[id] = true
end

-- The source wraps each request, and Telegram's update is its body.
function process(input)
  local message = input.body.message
  local chat = tostring(message.chat.id)
  if not admitted[chat] then
    return nil
  end

  -- A nim passes on nothing but the model's answer. The spec's `order_by: chat_id` adds the chat to it.
  return { chat_id = chat, text = message.text or message.caption or "(a message without text)" }
end
