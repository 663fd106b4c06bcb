package qmptest

import (
	"encoding/json"
	"errors"
	"io"
	"net"
	"os"
	"sync"

	"golang.org/x/sys/unix"

	"vmctl/vm/qmp"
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

// queueLength is how many commands QEMU reads ahead before it stops reading.
const queueLength = 8

// client is the connection being served.
type client struct {
	server *Server
	conn   *net.UnixConn
	gone   chan struct{} // closed when the client disconnects
	queue  chan *Call

	writeMu sync.Mutex

	mu    sync.Mutex
	ready bool // qmp_capabilities has been received
	file  *os.File
}

func newClient(s *Server, conn *net.UnixConn) *client {
	return &client{server: s, conn: conn, gone: make(chan struct{}), queue: make(chan *Call, queueLength)}
}

// serve runs until the client has disconnected and all handlers have returned.
func (c *client) serve() {
	var handlers sync.WaitGroup
	if c.server.Greeting != "" {
		c.write([]byte(c.server.Greeting + "\r\n"))
	}
	handlers.Go(func() {
		for call := range c.queue {
			c.reply(call)
		}
	})
	c.receive()
	close(c.gone)
	close(c.queue)
	handlers.Wait()
	c.setFile(nil)
}

// receive reads commands until the client disconnects or the server is killed.
func (c *client) receive() {
	decoder := json.NewDecoder(c)
	for {
		call := &Call{client: c}
		if err := decoder.Decode(call); err != nil {
			return
		}
		c.server.waitThawed()
		select {
		case c.queue <- call:
		case <-c.server.done:
			return
		}
	}
}

// Read reads from the connection and stores any file passed with the data.
func (c *client) Read(p []byte) (int, error) {
	oob := make([]byte, unix.CmsgSpace(4*8))
	c.server.waitThawed()
	n, oobn, _, _, err := c.conn.ReadMsgUnix(p, oob)
	switch {
	case err != nil:
		return 0, err
	case n == 0:
		return 0, io.EOF
	}
	messages, _ := unix.ParseSocketControlMessage(oob[:oobn])
	for i := range messages {
		fds, _ := unix.ParseUnixRights(&messages[i])
		for _, fd := range fds {
			c.setFile(os.NewFile(uintptr(fd), "passed"))
		}
	}
	return n, nil
}

// setFile stores a passed file and closes the previous one if no command has taken it.
func (c *client) setFile(f *os.File) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.file != nil {
		_ = c.file.Close()
	}
	c.file = f
}

func (c *client) write(raw []byte) {
	c.writeMu.Lock()
	defer c.writeMu.Unlock()
	_, _ = c.conn.Write(raw)
}

func (c *client) reply(call *Call) {
	value, err := c.handle(call)
	c.server.gate.RLock()
	defer c.server.gate.RUnlock()
	if errors.Is(err, ErrNoReply) {
		return
	}
	reply := map[string]any{}
	if len(call.ID) > 0 {
		reply["id"] = call.ID
	}
	var refused *qmp.Error
	switch {
	case errors.As(err, &refused):
		reply["error"] = map[string]string{"class": refused.Class, "desc": refused.Description}
	case err != nil:
		reply["error"] = map[string]string{"class": qmp.ClassGeneric, "desc": err.Error()}
	case value == nil:
		reply["return"] = struct{}{}
	default:
		reply["return"] = value
	}
	c.write(mustEncode(reply))
}

func (c *client) handle(call *Call) (any, error) {
	c.mu.Lock()
	ready := c.ready
	if call.Command == "qmp_capabilities" {
		c.ready = true
	}
	c.mu.Unlock()
	switch {
	case !ready && call.Command == "qmp_capabilities":
		return nil, nil
	case !ready:
		return nil, notFound("Expecting capabilities negotiation with 'qmp_capabilities'")
	}
	c.server.mu.Lock()
	c.server.calls = append(c.server.calls, call)
	handler := c.server.handlers[call.Command]
	c.server.mu.Unlock()
	if handler == nil {
		return nil, notFound("The command " + call.Command + " has not been found")
	}
	return handler(call)
}

func notFound(text string) error {
	return &qmp.Error{Class: qmp.ClassCommandNotFound, Description: text}
}
