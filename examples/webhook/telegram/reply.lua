-- Sends the model's answer to the chat that has asked. NimsForest puts it into `response`, unless it is a JSON object.
function process(input)
  local text = type(input.response) == "string" and input.response or json.encode(input)
  return { platform = "telegram", chat_id = os.getenv("CURRENT_CHAT"), text = text }
end
