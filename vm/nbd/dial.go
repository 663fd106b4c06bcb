package nbd

import (
	"encoding/binary"
	"fmt"
	"io"
)

// negotiate performs the client handshake and enters the transmission phase. It requests structured
// replies and the metadata context, both of which the server may refuse.
func (c *Client) negotiate(export string) error {
	var hello [18]byte
	if _, err := io.ReadFull(c.conn, hello[:]); err != nil {
		return fmt.Errorf("nbd handshake: %w", err)
	}
	if binary.BigEndian.Uint64(hello[:]) != magicInit || binary.BigEndian.Uint64(hello[8:]) != magicOption {
		return fmt.Errorf("nbd handshake: not a newstyle nbd server: %w", errProtocol)
	}
	flags := binary.BigEndian.Uint16(hello[16:])
	if flags&flagFixedNewstyle == 0 {
		return fmt.Errorf("nbd handshake: server flags %#x: %w", flags, errProtocol)
	}
	clientFlags := uint32(flagFixedNewstyle) | uint32(flags&flagNoZeroes)
	if _, err := c.conn.Write(binary.BigEndian.AppendUint32(nil, clientFlags)); err != nil {
		return fmt.Errorf("nbd handshake: %w", err)
	}
	kind, _, err := c.option(optStructured, nil, nil)
	if err != nil {
		return err
	}
	if c.structured = kind == repAck; c.structured {
		if err := c.setMetaContext(export); err != nil {
			return err
		}
	}
	return c.open(export)
}

// setMetaContext selects the metadata context for BlockStatus, if the server supports it.
func (c *Client) setMetaContext(export string) error {
	query := c.metaContext
	body := binary.BigEndian.AppendUint32(nil, uint32(len(export)))
	body = append(body, export...)
	body = binary.BigEndian.AppendUint32(body, 1)
	body = binary.BigEndian.AppendUint32(body, uint32(len(query)))
	body = append(body, query...)
	_, _, err := c.option(optSetMeta, body, func(kind uint32, reply []byte) error {
		if kind == repMeta && len(reply) >= 4 && string(reply[4:]) == query {
			c.metaID, c.hasMeta = binary.BigEndian.Uint32(reply), true
		}
		return nil
	})
	return err
}

func (c *Client) open(export string) error {
	gotSize := false
	body := infoRequest{name: export, infos: []uint16{infoBlockSize}}.append(nil)
	kind, text, err := c.option(optGo, body, func(kind uint32, reply []byte) error {
		if kind == repInfo && len(reply) >= 12 && binary.BigEndian.Uint16(reply) == infoExport {
			c.size = int64(binary.BigEndian.Uint64(reply[2:]))
			c.flags = binary.BigEndian.Uint16(reply[10:])
			gotSize = true
		}
		return nil
	})
	switch {
	case err != nil:
		return err
	case kind == repErrUnknown:
		return fmt.Errorf("%w: %s", errNoExport, text)
	case kind != repAck:
		return fmt.Errorf("server refused the export (%#x): %s", kind, text)
	case !gotSize || c.size < 0:
		return fmt.Errorf("nbd handshake: no export size: %w", errProtocol)
	}
	return nil
}

// maxOptReplies limits the number of replies to one option.
const maxOptReplies = 1024

// option sends one handshake option and returns the final reply, which is an ack or an error. It
// calls the each function for every intermediate reply.
func (c *Client) option(option uint32, body []byte, each func(kind uint32, reply []byte) error) (uint32, string, error) {
	raw := binary.BigEndian.AppendUint64(nil, magicOption)
	raw = binary.BigEndian.AppendUint32(raw, option)
	raw = binary.BigEndian.AppendUint32(raw, uint32(len(body)))
	if _, err := c.conn.Write(append(raw, body...)); err != nil {
		return 0, "", fmt.Errorf("nbd handshake: option %d: %w", option, err)
	}
	for range maxOptReplies {
		kind, reply, err := readReply(c.conn, option)
		if err != nil {
			return 0, "", err
		}
		if kind == repAck || kind&repErrBit != 0 {
			return kind, string(reply), nil
		}
		if each == nil {
			return 0, "", fmt.Errorf("nbd handshake: answer %#x to option %d: %w", kind, option, errProtocol)
		}
		if err := each(kind, reply); err != nil {
			return 0, "", err
		}
	}
	return 0, "", fmt.Errorf("nbd handshake: too many replies to option %d: %w", option, errProtocol)
}

func readReply(from io.Reader, option uint32) (kind uint32, body []byte, err error) {
	var head [20]byte
	if _, err := io.ReadFull(from, head[:]); err != nil {
		return 0, nil, fmt.Errorf("nbd handshake: answer to option %d: %w", option, err)
	}
	length := binary.BigEndian.Uint32(head[16:])
	if binary.BigEndian.Uint64(head[:]) != magicOptReply || binary.BigEndian.Uint32(head[8:]) != option || length > maxOption {
		return 0, nil, fmt.Errorf("nbd handshake: answer to option %d: %w", option, errProtocol)
	}
	body = make([]byte, length)
	if _, err := io.ReadFull(from, body); err != nil {
		return 0, nil, fmt.Errorf("nbd handshake: answer to option %d: %w", option, err)
	}
	return binary.BigEndian.Uint32(head[12:]), body, nil
}
