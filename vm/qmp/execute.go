package qmp

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"strconv"

	goqemu "github.com/digitalocean/go-qemu/qmp"
)

// Executor runs QMP commands. Client implements it.
type Executor interface {
	Execute(ctx context.Context, command string, args, reply any) error
}

// FileExecutor is an Executor that can also pass file descriptors to QEMU.
type FileExecutor interface {
	Executor
	ExecuteWithFile(ctx context.Context, command string, args, reply any, f *os.File) error
}

var _ FileExecutor = (*Client)(nil)

// Execute runs a command and decodes its return value into reply. args must be nil or encode to a
// JSON object, and reply must be nil or a pointer. Numbers decoded into an any become json.Number,
// so they keep their precision.
//
// Commands run one at a time, and each waits for its turn until its ctx ends. The package comment
// lists the errors.
func (c *Client) Execute(ctx context.Context, command string, args, reply any) error {
	return c.run(ctx, order{command: command, args: args}, reply)
}

// ExecuteWithFile is like Execute but passes f to QEMU, for add-fd and getfd. QEMU gets a duplicate
// descriptor that shares f's offset and flags. The caller keeps ownership of f and may close it
// once the call returns.
func (c *Client) ExecuteWithFile(ctx context.Context, command string, args, reply any, f *os.File) error {
	own, err := duplicate(f)
	if err != nil {
		return fmt.Errorf("qmp: %s: %w: %w", command, ErrNotSent, err)
	}
	return c.run(ctx, order{command: command, args: args, file: own}, reply)
}

// commandRequest is a command before encoding. run takes ownership of the file.
type order struct {
	command string
	args    any
	file    *os.File
}

func (c *Client) run(ctx context.Context, o order, reply any) error {
	m, err := c.roundTrip(ctx, o)
	if err != nil {
		return err
	}
	if m.Error != nil {
		return &Error{o.command, m.Error.Class, m.Error.Desc}
	}
	if err := decodeReply(m.Return, reply); err != nil {
		return fmt.Errorf("qmp: %s: QEMU's answer is not of the expected form: %w", o.command, err)
	}
	return nil
}

func decodeReply(data json.RawMessage, reply any) error {
	if reply == nil {
		return nil
	}
	exact := json.NewDecoder(bytes.NewReader(data))
	exact.UseNumber()
	return exact.Decode(reply)
}

// roundTrip sends a command and returns its reply, which may be an error reply.
func (c *Client) roundTrip(ctx context.Context, o order) (message, error) {
	handed := false
	defer func() {
		if !handed && o.file != nil {
			_ = o.file.Close()
		}
	}()
	k := &call{command: o.command, reply: make(chan message, 1)}
	if err := c.register(k); err != nil {
		return message{}, err
	}
	body, err := encode(k.id, o)
	if err != nil {
		c.forget(k)
		return message{}, fmt.Errorf("qmp: %s: %w: arguments: %w", o.command, ErrNotSent, err)
	}
	if err := c.handOver(ctx, k, packet{body, o.file}); err != nil {
		c.forget(k)
		return message{}, err
	}
	handed = true
	return c.await(ctx, k)
}

// enqueue waits until no command is outstanding and passes the command to the writer goroutine.
func (c *Client) handOver(ctx context.Context, k *call, p packet) error {
	if ctx.Err() != nil {
		return gaveUp(ctx, k.command, false)
	}
	select {
	case c.slot <- struct{}{}:
	case <-ctx.Done():
		return gaveUp(ctx, k.command, false)
	case <-c.done:
		return c.unsent(k)
	}
	select {
	case c.out <- p:
		return nil
	case <-ctx.Done():
		<-c.slot
		return gaveUp(ctx, k.command, false)
	case <-c.done:
		return c.unsent(k)
	}
}

func (c *Client) await(ctx context.Context, k *call) (message, error) {
	select {
	case m := <-k.reply:
		return m, nil
	case <-ctx.Done():
	case <-c.done:
	}
	// Prefer a reply that has already arrived: "quit" replies and then closes the connection.
	c.mu.Lock()
	k.left = true
	c.mu.Unlock()
	select {
	case m := <-k.reply:
		return m, nil
	default:
	}
	if err := c.Err(); err != nil {
		return message{}, fmt.Errorf("qmp: %s: %w", k.command, err)
	}
	return message{}, gaveUp(ctx, k.command, true)
}

func (c *Client) unsent(k *call) error {
	return fmt.Errorf("qmp: %s: %w: %w", k.command, ErrNotSent, c.Err())
}

func (c *Client) register(k *call) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.err != nil {
		return fmt.Errorf("qmp: %s: %w: %w", k.command, ErrNotSent, c.err)
	}
	c.lastID++
	k.id = c.prefix + strconv.FormatUint(c.lastID, 10)
	c.pending[k.id] = k
	return nil
}

func (c *Client) forget(k *call) {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.pending, k.id)
}

func encode(id string, o order) ([]byte, error) {
	body, err := json.Marshal(struct {
		goqemu.Command
		ID string `json:"id"`
	}{goqemu.Command{Execute: o.command, Args: o.args}, id})
	return append(body, '\n'), err
}
