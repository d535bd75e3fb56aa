# Devices publish over MQTT, a dashboard reads over WebSocket, and the streams are encrypted at rest.
#
#   export STORE_KEY=...    # keep it safe: the stores cannot be read without it
#   morpheus apply -f examples/iot-hub.yaml
#   morpheus user add iot sensor    # prints the URLs and the password file
name: iot
provider: local
nodes: 3
server:
  jetstream:
    key: ${STORE_KEY}
clients:
  mqtt: true
  websocket: true
users:
  # The MQTT topic sensors/kitchen is the subject sensors.kitchen.
  sensor: { publish: ["sensors.>"], subscribe: ["commands.>"] }
  dashboard: { publish: ["commands.>"], subscribe: ["sensors.>"] }
