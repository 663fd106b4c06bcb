package convert

import (
	stdbytes "bytes"
	"encoding/xml"
	"errors"
	"io"
	"regexp"
	"strings"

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

// maxXMLDepth is far more than a tree of VirtualBox's snapshots needs.
const maxXMLDepth = 1000

// parseXML returns the root element. Names lose their namespace, because namespaces differ between the dialects of OVF.
func parseXML(data []byte) (*setting, error) {
	data, err := parse.CodePageToUTF8(declaredXMLCodePage(data), data)
	if err != nil {
		return nil, err
	}

	decoder := newXMLDecoder(data)
	for {
		token, err := decoder.Token()
		if errors.Is(err, io.EOF) {
			return nil, errors.New("it is empty")
		}
		if err != nil {
			return nil, err
		}
		if start, ok := token.(xml.StartElement); ok {
			return parseElement(decoder, start, 1)
		}
	}
}

func parseElement(decoder *xml.Decoder, start xml.StartElement, depth int) (*setting, error) {
	if depth > maxXMLDepth {
		line, _ := decoder.InputPos()
		return nil, &xml.SyntaxError{Msg: "elements are nested too deeply", Line: line}
	}

	element := &setting{name: start.Name.Local, isElement: true}
	for _, a := range start.Attr {
		if a.Name.Space != "xmlns" && a.Name.Local != "xmlns" {
			element.add(&setting{name: "@" + a.Name.Local, value: strings.TrimSpace(a.Value)})
		}
	}

	var text []byte
	for {
		token, err := decoder.Token()
		if err != nil {
			return nil, err
		}

		switch token := token.(type) {
		case xml.CharData:
			text = append(text, token...)
		case xml.StartElement:
			child, err := parseElement(decoder, token, depth+1)
			if err != nil {
				return nil, err
			}
			element.add(child)
		case xml.EndElement:
			element.value = strings.TrimSpace(string(text))
			return element, nil
		}
	}
}
