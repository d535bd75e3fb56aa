local answers = 0

-- Returns the chat of the last question, if the present answer is certain to belong to it.
local function only_waiting_chat()
  local questions, chat_id = (os.getenv("LAST_QUESTION") or ""):match("(%d+) (.+)")
  if tonumber(questions or "0") ~= answers then
    error("the model's answer names no chat, and several messages have no answer")
  end
  return chat_id
end

-- Turns the model's answer into a reply. NimsForest puts an answer that is not bare JSON into `response`.
function process(input)
  answers = answers + 1

  local answer = input
  if input.response then
    -- Models often put a Markdown fence or a sentence around the JSON.
    answer = json.decode(input.response:match("{.*}") or "{}") or {}
  end

  if answer.chat_id and answer.text then
    return { platform = "telegram", chat_id = tostring(answer.chat_id), text = answer.text }
  end
  return { platform = "telegram", chat_id = only_waiting_chat(), text = answer.text or input.response }
end
