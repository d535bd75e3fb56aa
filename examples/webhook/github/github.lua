-- The source wraps each request. GitHub names the kind of event only in a header.
function process(input)
  return {
    event = input.headers["X-GitHub-Event"],
    delivery = input.headers["X-GitHub-Delivery"],
    payload = input.body,
  }
end
