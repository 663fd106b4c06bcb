package qmptest

import (
	"encoding/json"
	"os"
)

// Call is a command received by a Server.
type Call struct {
	Command string
	Args    json.RawMessage // nil if the command has no arguments
	ID      json.RawMessage

	client *client
}

// UnmarshalJSON decodes a QMP command.
func (c *Call) UnmarshalJSON(data []byte) error {
	var in struct {
		Execute string          `json:"execute"`
		Args    json.RawMessage `json:"arguments"`
		ID      json.RawMessage `json:"id"`
	}
	if err := json.Unmarshal(data, &in); err != nil {
		return err
	}
	c.Command, c.Args, c.ID = in.Execute, in.Args, in.ID
	return nil
}

// DecodeArgs decodes the arguments into v and ignores unknown ones.
func (c *Call) DecodeArgs(v any) error {
	if c.Args == nil {
		return nil
	}
	return json.Unmarshal(c.Args, v)
}

// TakePassedFD returns the most recently passed file, or nil. The handler must close the file.
func (c *Call) TakePassedFD() *os.File {
	c.client.mu.Lock()
	defer c.client.mu.Unlock()
	f := c.client.file
	c.client.file = nil
	return f
}

// Done returns a channel that is closed when the client disconnects or the server is killed.
func (c *Call) Done() <-chan struct{} { return c.client.gone }

// Emit sends an event ahead of the reply.
func (c *Call) Emit(event string, data any) { c.client.server.Emit(event, data) }

// KillServer stops the server from within a handler. Nothing is sent afterwards.
func (c *Call) KillServer() { c.client.server.kill() }
