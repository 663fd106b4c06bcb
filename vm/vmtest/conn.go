package vmtest

import (
	"slices"
	"sync"

	"vmctl/vm/qmp"
)

// conn is an agent's connection to a guard or to a monitor. The site's lock guards all fields.
type conn struct {
	mu   *sync.Mutex
	qemu *qemu

	isClosed    bool
	isAbandoned bool
	done        chan struct{} // closed when QEMU has exited, or the agent has died and must not wait for that
	subscribers []chan qmp.Event
}

func (a *Agent) connect(q *qemu) *conn {
	c := &conn{mu: &a.host.site.mu, qemu: q, done: make(chan struct{})}
	a.conns = append(a.conns, c)
	q.conns = append(q.conns, c)
	return c
}

// Close closes the connection. The guest keeps running.
func (c *conn) Close() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.close()
	return nil
}

func (c *conn) close() {
	c.isClosed = true
	c.endEvents()
	c.qemu.conns = slices.DeleteFunc(c.qemu.conns, func(other *conn) bool { return other == c })
	c.qemu.dropPauseOf(c)
	c.qemu.wake()
}

func (c *conn) abandon() {
	if !c.isAbandoned {
		c.isAbandoned = true
		close(c.done)
	}
}

func (c *conn) deliver(event qmp.Event) {
	for _, events := range c.subscribers {
		select {
		case events <- event:
		default:
			c.qemu.host.site.report("a subscriber to the events of %s does not read them", c.qemu.config.Guest.Name)
		}
	}
}

func (c *conn) endEvents() {
	for _, events := range c.subscribers {
		close(events)
	}
	c.subscribers = nil
}
