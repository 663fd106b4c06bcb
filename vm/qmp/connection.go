package qmp

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"time"

	goqemu "github.com/digitalocean/go-qemu/qmp"
	"golang.org/x/sys/unix"
)

// drainTimeout is how long the reader keeps reading after a write fails, to receive what QEMU sent
// last, such as the reply to "quit".
const drainTimeout = time.Second

// packet is an encoded command with its optional file. The writer closes the file.
type packet struct {
	call *call
	body string
	file *os.File
}

// writeLoop is the only writer of the connection after the handshake. Callers do not write
// themselves, because a partly written command cannot be withdrawn when a context ends.
func (c *Client) writeLoop() {
	for {
		select {
		case p := <-c.out:
			if err := c.send(p); err != nil {
				c.log.Debug("sending to QEMU failed", "error", err)
				_ = c.conn.SetReadDeadline(time.Now().Add(drainTimeout))
				return
			}
		case <-c.done:
			return
		}
	}
}

func (c *Client) send(p packet) error {
	if p.file != nil {
		defer p.file.Close()
	}
	withdrawal, text := c.frame(p)
	if withdrawal != "" {
		if _, err := io.WriteString(c.conn, withdrawal); err != nil {
			return err
		}
	}
	body := []byte(text)
	if p.file != nil {
		// Send the file with the first bytes, so that QEMU has it before the command is complete.
		n, _, err := c.conn.WriteMsgUnix(body, unix.UnixRights(int(p.file.Fd())), nil)
		if err != nil {
			return err
		}
		body = body[n:]
	}
	if len(body) == 0 {
		return nil
	}
	_, err := c.conn.Write(body)
	return err
}

// duplicate returns a duplicate of f without changing f's flags. File.Fd would put the caller's
// file into blocking mode.
func duplicate(f *os.File) (*os.File, error) {
	raw, err := f.SyscallConn()
	if err != nil {
		return nil, fmt.Errorf("file to pass: %w", err)
	}
	fd := -1
	var dupErr error
	if err := raw.Control(func(old uintptr) {
		fd, dupErr = unix.FcntlInt(old, unix.F_DUPFD_CLOEXEC, 0)
	}); err != nil {
		return nil, fmt.Errorf("file to pass: %w", err)
	}
	if dupErr != nil {
		return nil, fmt.Errorf("file to pass: %w", dupErr)
	}
	return os.NewFile(uintptr(fd), f.Name()), nil
}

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

// maxMessage limits the size of a message from QEMU, so that a compromised QEMU cannot exhaust the
// agent's memory. The largest known message, the schema, is 250 KB.
const maxMessage = 64 << 20

// message is a greeting, reply or event from QEMU.
type message struct {
	QMP       *greeting       `json:"QMP"`
	ID        json.RawMessage `json:"id"`
	Return    json.RawMessage `json:"return"`
	Error     *errorBody      `json:"error"`
	Event     string          `json:"event"`
	Data      json.RawMessage `json:"data"`
	Timestamp timestamp       `json:"timestamp"`
}

type greeting struct {
	Capabilities []json.RawMessage `json:"capabilities"`
}

type errorBody struct {
	Class string `json:"class"`
	Desc  string `json:"desc"`
}

type timestamp struct {
	Seconds      int64 `json:"seconds"`
	Microseconds int64 `json:"microseconds"`
}

func (t timestamp) time() time.Time { return time.Unix(t.Seconds, t.Microseconds*1000) }

// id returns the reply's ID, or "" if the ID is not a string and so cannot be from this client.
func (m *message) id() string {
	var id string
	if json.Unmarshal(m.ID, &id) != nil {
		return ""
	}
	return id
}

func (m *message) isReply() bool { return m.Return != nil || m.Error != nil }

// hasCapability reports whether the greeting lists the capability. Entries that are not strings are
// ignored.
func (g *greeting) hasCapability(capability string) bool {
	for _, raw := range g.Capabilities {
		var name string
		if json.Unmarshal(raw, &name) == nil && name == capability {
			return true
		}
	}
	return false
}

// decoder splits QEMU's byte stream into messages.
type decoder struct {
	json *json.Decoder
	in   *limitedReader
	max  int // maximum message size in bytes
}

func newDecoder(r io.Reader, max int) *decoder {
	in := &limitedReader{r: r}
	return &decoder{json: json.NewDecoder(in), in: in, max: max}
}

// next returns the next message. Connection errors are returned unchanged. Any other error wraps
// ErrProtocol and leaves the decoder unusable.
func (d *decoder) next() (message, error) {
	d.in.remaining = d.max
	var m message
	err := d.json.Decode(&m)
	var syntax *json.SyntaxError
	var wrongType *json.UnmarshalTypeError
	if errors.As(err, &syntax) || errors.As(err, &wrongType) || errors.Is(err, errTooLong) {
		return message{}, fmt.Errorf("%w: %w", ErrProtocol, err)
	}
	return m, err
}

var errTooLong = errors.New("a message is too long")

// limitedReader fails with errTooLong once it has read remaining bytes.
type limitedReader struct {
	r         io.Reader
	remaining int
}

func (l *limitedReader) Read(p []byte) (int, error) {
	if l.remaining <= 0 {
		return 0, errTooLong
	}
	n, err := l.r.Read(p)
	l.remaining -= n
	return n, err
}
