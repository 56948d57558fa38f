"""The wire protocol: protobuf schemas, generated modules and helpers shared by the server and the sites."""
