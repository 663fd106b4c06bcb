package convert

import (
	stdbytes "bytes"
	"encoding/xml"
	"errors"
	"fmt"
	"io"
	"regexp"

	"vmctl/vm/parse"
)

var xmlEncoding = regexp.MustCompile(`^\s*<\?xml\s[^>]*encoding\s*=\s*["']([^"']*)`)

func declaredXMLCodePage(data []byte) string {
	if m := xmlEncoding.FindSubmatch(data); m != nil {
		return string(m[1])
	}
	return ""
}

// newXMLDecoder returns a decoder for text that is already UTF-8, whatever it declares. Custom entities are an
// error, which prevents entity expansion attacks.
func newXMLDecoder(text []byte) *xml.Decoder {
	d := xml.NewDecoder(stdbytes.NewReader(text))
	d.CharsetReader = func(_ string, in io.Reader) (io.Reader, error) { return in, nil }
	return d
}

// parseXML selects the format by the root element.
func parseXML(data []byte, selector string) (g SourceGuest, err error) {
	data, err = parse.CodePageToUTF8(declaredXMLCodePage(data), data)
	if err != nil {
		return g, fmt.Errorf("%w: %w", errBadDescription, err)
	}

	d := newXMLDecoder(data)
	for {
		token, err := d.Token()
		if errors.Is(err, io.EOF) {
			return g, fmt.Errorf("%w: it is empty", errBadDescription)
		}
		if err != nil {
			return g, fmt.Errorf("%w: %w", errBadDescription, err)
		}
		root, ok := token.(xml.StartElement)
		if !ok {
			continue
		}
		switch root.Name.Local {
		case "Envelope":
			g, err = parseOVF(d, root, selector)
		case "domain":
			g, err = parseLibvirt(d, root)
		case "VirtualBox":
			g, err = parseVBox(d, root)
		default:
			return g, fmt.Errorf("%w: it begins with <%.40s>; expected Envelope (OVF), domain (libvirt) or VirtualBox", errBadDescription, root.Name.Local)
		}
		if err != nil && !errors.Is(err, errBadDescription) {
			err = fmt.Errorf("%w: %w", errBadDescription, err)
		}
		if err == nil {
			g.OtherSettings = append(g.OtherSettings, otherXMLSettings(data)...)
		}
		return g, err
	}
}
