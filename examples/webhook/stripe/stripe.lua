-- The source wraps each request, and Stripe's event is its body.
function process(input)
  local event = input.body
  if event.type ~= "payment_intent.succeeded" then
    -- NimsForest drops the event, and logs an error.
    return nil
  end

  local payment = event.data.object
  return {
    -- A guest has no customer ID.
    customer_id = payment.customer or payment.id,
    -- Stripe counts in cents. Do not divide for a currency without decimals, such as the yen.
    amount = payment.amount / 100,
    currency = payment.currency,
    item_id = payment.id,
  }
end
