-- The source wraps each request, and Telegram's update is its body.
function process(input)
  local message = input.body.message

  -- NimsForest logs an error if a script returns no table, so a sticker or a photo gets a reply too.
  local text = message.text or message.caption or "(a message without text)"
  return { chat_id = tostring(message.chat.id), text = text }
end
