# A hub to which the nats-server of a branch office connects as a leaf node.
#
#   morpheus apply -f examples/leaf-hub.yaml
#   morpheus user add hub branch    # prints the command that starts the leaf node
name: hub
provider: local
nodes: 3
clients:
  leafnodes: true
users:
  branch: { unrestricted: true }
