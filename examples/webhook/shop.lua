-- The source wraps each request, and the payment is its body.
function process(input)
  return input.body
end
