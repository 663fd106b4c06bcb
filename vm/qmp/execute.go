package qmp

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"strconv"
)

// Executor runs QMP commands. Client implements it.
type Executor interface {
	Execute(ctx context.Context, command string, args, reply any) error
}

// FDPassingExecutor is an Executor that can also pass file descriptors to QEMU.
type FDPassingExecutor interface {
	Executor
	ExecuteWithFile(ctx context.Context, command string, args, reply any, f *os.File) error
}

var _ FDPassingExecutor = (*Client)(nil)

// Execute runs a command and decodes its return value into reply. args must be nil or encode to a
// JSON object, and reply must be nil or a pointer. Numbers decoded into an any become json.Number,
// so they keep their precision.
//
// Commands run one at a time, and each waits for its turn until its ctx ends. The package comment
// lists the errors.
func (c *Client) Execute(ctx context.Context, command string, args, reply any) error {
	return c.run(ctx, commandRequest{command: command, args: args}, reply)
}

// ExecuteWithFile is like Execute but passes f to QEMU, for add-fd and getfd. QEMU gets a duplicate
// descriptor that shares f's offset and flags. The caller keeps ownership of f and may close it
// once the call returns.
func (c *Client) ExecuteWithFile(ctx context.Context, command string, args, reply any, f *os.File) error {
	dup, err := duplicate(f)
	if err != nil {
		return fmt.Errorf("qmp: %s: %w: %w", command, ErrNotSent, err)
	}
	return c.run(ctx, commandRequest{command: command, args: args, file: dup}, reply)
}

// commandRequest is a command before encoding. run takes ownership of the file.
type commandRequest struct {
	command string
	args    any
	file    *os.File
}

func (c *Client) run(ctx context.Context, req commandRequest, reply any) error {
	m, err := c.roundTrip(ctx, req)
	if err != nil {
		return err
	}
	if m.Error != nil {
		return &Error{req.command, m.Error.Class, m.Error.Desc}
	}
	if err := decodeReply(m.Return, reply); err != nil {
		return fmt.Errorf("qmp: %s: QEMU's answer is not of the expected form: %w", req.command, err)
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
func (c *Client) roundTrip(ctx context.Context, req commandRequest) (message, error) {
	enqueued := false
	defer func() {
		if !enqueued && req.file != nil {
			_ = req.file.Close()
		}
	}()
	pending := &call{command: req.command, reply: make(chan message, 1)}
	if c.Err() != nil {
		return message{}, c.notSentError(pending)
	}
	body, err := encode(req)
	if err != nil {
		return message{}, fmt.Errorf("qmp: %s: %w: arguments: %w", req.command, ErrNotSent, err)
	}
	if err := c.enqueue(ctx, pending, packet{pending, body, req.file}); err != nil {
		return message{}, err
	}
	enqueued = true
	return c.await(ctx, pending)
}

// enqueue waits until no command is outstanding and passes the command to the writer goroutine.
func (c *Client) enqueue(ctx context.Context, pending *call, p packet) error {
	if ctx.Err() != nil {
		return canceledError(ctx, pending.command, false)
	}
	select {
	case c.slot <- struct{}{}:
	case <-ctx.Done():
		return canceledError(ctx, pending.command, false)
	case <-c.done:
		return c.notSentError(pending)
	}
	select {
	case c.out <- p:
		return nil
	case <-ctx.Done():
		<-c.slot
		return canceledError(ctx, pending.command, false)
	case <-c.done:
		return c.notSentError(pending)
	}
}

func (c *Client) await(ctx context.Context, pending *call) (message, error) {
	select {
	case m := <-pending.reply:
		return m, nil
	case <-ctx.Done():
	case <-c.done:
	}
	// Prefer a reply that has already arrived: "quit" replies and then closes the connection.
	c.mu.Lock()
	pending.abandoned = true
	c.mu.Unlock()
	select {
	case m := <-pending.reply:
		return m, nil
	default:
	}
	if err := c.Err(); err != nil {
		return message{}, fmt.Errorf("qmp: %s: %w", pending.command, err)
	}
	return message{}, canceledError(ctx, pending.command, true)
}

func (c *Client) notSentError(pending *call) error {
	return fmt.Errorf("qmp: %s: %w: %w", pending.command, ErrNotSent, c.Err())
}

// newID returns an unused command ID. The caller holds c.mu.
func (c *Client) newID() string {
	c.lastID++
	return c.idPrefix + strconv.FormatUint(c.lastID, 10)
}
