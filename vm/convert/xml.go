package convert

import (
	stdbytes "bytes"
	"encoding/xml"
	"errors"
	"fmt"
	"io"

	"vmctl/vm/parse"
)

// newXMLDecoder returns a decoder that honors the declared character set. Custom entities are an
// error, which prevents entity expansion attacks.
func decoder(data []byte) *xml.Decoder {
	d := xml.NewDecoder(stdbytes.NewReader(data))
	d.CharsetReader = func(charset string, in io.Reader) (io.Reader, error) {
		all, err := io.ReadAll(in)
		if err == nil {
			all, err = parse.FromCodePage(charset, all)
		}
		d.CharsetReader = nil // a second declaration would copy the text again
		return stdbytes.NewReader(all), err
	}
	return d
}

// parseXML selects the format by the root element.
func parseXML(data []byte, which string) (g Guest, err error) {
	d := decoder(data)
	for {
		token, err := d.Token()
		if errors.Is(err, io.EOF) {
			return g, fmt.Errorf("%w: it is empty", ErrBad)
		}
		if err != nil {
			return g, fmt.Errorf("%w: %w", ErrBad, err)
		}
		root, ok := token.(xml.StartElement)
		if !ok {
			continue
		}
		switch root.Name.Local {
		case "Envelope":
			g, err = parseOVF(d, root, which)
		case "domain":
			g, err = parseLibvirt(d, root)
		case "VirtualBox":
			g, err = parseVBox(d, root)
		default:
			return g, fmt.Errorf("%w: it begins with <%.40s>; OVF has Envelope there, libvirt domain, and VirtualBox VirtualBox", ErrBad, root.Name.Local)
		}
		if err != nil && !errors.Is(err, ErrBad) {
			err = fmt.Errorf("%w: %w", ErrBad, err)
		}
		return g, err
	}
}
