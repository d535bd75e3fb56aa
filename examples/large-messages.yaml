# A forest for messages of up to 8 MB, whose streams cannot fill the disk or the memory.
name: archive
provider: local
nodes: 3

jetstream:
  max_file_store: 50%
  max_memory_store: 256MiB

server:
  max_payload: 8MB

users:
  scanner: { publish: ["documents.>"] }
  indexer: { subscribe: ["documents.>"] }
