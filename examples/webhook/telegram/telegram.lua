local questions = 0

-- The source wraps each request, and Telegram's update is its body.
function process(input)
  local message = input.body.message
  local chat_id = tostring(message.chat.id)

  -- reply.lua needs this for an answer that names no chat. Scripts share nothing but the environment.
  questions = questions + 1
  os.setenv("LAST_QUESTION", questions .. " " .. chat_id)

  -- NimsForest logs an error if a script returns no table, so a sticker or a photo gets a reply too.
  local text = message.text or message.caption or "(a message without text)"
  return { chat_id = chat_id, text = text }
end
