package qmp

import (
	"encoding/json"
	"fmt"

	goqemu "github.com/digitalocean/go-qemu/qmp"
)

// QEMU reads its monitor one byte at a time, so reading a command can take longer than running it. When the
// next command is predictable, the client sends it ahead, all but its last two bytes. QEMU reads it while the
// current command runs. If another command comes instead, the client ends the unfinished one under a name
// that QEMU does not know, and drops the error.

const (
	confirmAhead  = `"}`
	withdrawAhead = `-withdrawn"}`
)

// prediction is a command that is likely to follow another.
type prediction struct {
	body       string // as encode returns it, to recognize the command
	unfinished string // what follows the ID, up to the last letter of the command's name
}

// SendAhead predicts that the command named after is followed by the given one. A wrong prediction only costs time.
func (c *Client) SendAhead(after, command string, args any) error {
	body, err := encode(commandRequest{command: command, args: args})
	if err != nil {
		return fmt.Errorf("qmp: %s: arguments: %w", command, err)
	}
	p := prediction{body: body, unfinished: `"execute":"` + command}
	if args != nil {
		arguments, _ := json.Marshal(args) // encode has succeeded
		p.unfinished = `"arguments":` + string(arguments) + "," + p.unfinished
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.predictions[after] = p
	return nil
}

// encode returns a command without an ID and without its closing brace.
func encode(req commandRequest) (string, error) {
	body, err := json.Marshal(goqemu.Command{Execute: req.command, Args: req.args})
	if err != nil {
		return "", err
	}
	return string(body[:len(body)-1]), nil
}

// sentAhead is the unfinished command that QEMU has been sent.
type sentAhead struct {
	id, body string
}

// frame registers a command under its ID. It returns the bytes that withdraw a wrong prediction, and the bytes
// that complete this command and begin the next.
func (c *Client) frame(p packet) (withdrawal, text string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	id, text := c.ahead.id, confirmAhead
	if c.ahead.body != p.body || p.file != nil {
		if id != "" {
			withdrawal = withdrawAhead
		}
		id = c.newID()
		text = p.body + `,"id":"` + id + `"}`
	}
	c.pending[id], c.ahead = p.call, sentAhead{}
	if p.file != nil {
		// Any further byte, even a newline, can crash QEMU. It starts the command at its closing brace and
		// frees the list of received files. Meanwhile its monitor thread walks that list without a lock for
		// every byte that it reads (tcp_chr_recv).
		return withdrawal, text
	}
	next, predicted := c.predictions[p.call.command]
	if !predicted {
		return withdrawal, text + "\n"
	}
	c.ahead = sentAhead{c.newID(), next.body}
	return withdrawal, text + `{"id":"` + c.ahead.id + `",` + next.unfinished
}
