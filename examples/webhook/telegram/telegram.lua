-- The source wraps each request, and Telegram's update is its body.
function process(input)
  local message = input.body.message
  if not message.text then
    -- NimsForest drops the message, and logs an error.
    return nil
  end

  return { chat_id = tostring(message.chat.id), text = message.text }
end
