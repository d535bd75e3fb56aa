-- Sends the model's answer to the chat that has asked. NimsForest puts it into `response`, unless it is a JSON object.
function process(input)
  local chat = assert(input.chat_id, "the spec lacks `order_by: chat_id` for this nim")
  input.chat_id = nil
  local text = type(input.response) == "string" and input.response or json.encode(input)
  return { platform = "telegram", chat_id = chat, text = text }
end
