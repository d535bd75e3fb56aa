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

  -- A nim passes on nothing but the model's answer, so reply.lua takes the chat from here. The agent gives this tree its
  -- next message only when the work for this one has ended.
  os.setenv("CURRENT_CHAT", chat)
  return { text = message.text or message.caption or "(a message without text)" }
end
