package qmp

import (
	"errors"
	"fmt"
	"io"
)

// readLoop is the only reader of the connection after the handshake.
func (c *Client) readLoop() {
	for {
		m, err := c.in.next()
		if err == nil {
			err = c.dispatch(m)
		}
		if err != nil {
			c.shutdown(closedError(err))
			return
		}
	}
}

// closedError wraps a read error in ErrClosed.
func closedError(err error) error {
	switch {
	case errors.Is(err, ErrProtocol):
		return fmt.Errorf("%w: %w", ErrClosed, err)
	case errors.Is(err, io.EOF), errors.Is(err, io.ErrUnexpectedEOF):
		return fmt.Errorf("%w: QEMU has ended or closed its monitor", ErrClosed)
	}
	return fmt.Errorf("%w: %w", ErrClosed, err)
}

func (c *Client) dispatch(m message) error {
	switch {
	case m.isReply():
		return c.deliverReply(m)
	case m.Event != "":
		c.observe(m.Event)
		c.publish(Event{Name: m.Event, Data: m.Data, Time: m.Timestamp.time()})
	default:
		c.log.Debug("unknown QMP message ignored")
	}
	return nil
}

// deliverReply passes a reply to its caller. A reply without an ID is fatal: it means that QEMU
// could not parse a command, and the remaining replies can no longer be matched reliably.
func (c *Client) deliverReply(m message) error {
	id := m.id()
	if id == "" && len(m.ID) == 0 {
		if m.Error != nil {
			return fmt.Errorf("%w: QEMU answered without an id: %s", ErrProtocol, m.Error.Desc)
		}
		return fmt.Errorf("%w: a reply without an id", ErrProtocol)
	}
	c.mu.Lock()
	call, known := c.pending[id]
	delete(c.pending, id)
	abandoned := known && call.abandoned
	c.mu.Unlock()
	if !known {
		return nil // the command was withdrawn, or belongs to an earlier connection
	}
	if abandoned {
		c.log.Info("late QMP reply dropped", "command", call.command, "failed", m.Error != nil)
	}
	call.reply <- m
	select {
	case <-c.slot:
	default: // unsolicited reply; the reader must not block
	}
	return nil
}
