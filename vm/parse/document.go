package parse

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io"
	"iter"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"

	"go.yaml.in/yaml/v4"

	"vmctl/vm/redact"
)

// Document is one YAML or JSON document within the limits of limits.go. Its aliases and merge keys are
// expanded, so that no reader can overlook what they bring in.
type Document struct {
	root   *yaml.Node
	source []byte // for finding the secrets that an error must not quote
}

// Documents returns the documents of a file, except for empty ones. An error concerns only its own document.
func Documents(data []byte) iter.Seq2[Document, error] {
	return func(yield func(Document, error) bool) {
		text, err := NormalizeText(data)
		if err != nil {
			yield(Document{}, Problems{{Text: err.Error()}})
			return
		}

		for linesBefore, source := range splitAtMarkers(text) {
			if bom := []byte("\ufeff"); bytes.HasPrefix(bytes.TrimSpace(source), bom) { // the file was concatenated
				source = bytes.Replace(source, bom, nil, 1)
			}
			trees := yamlTrees
			if isJSON(source) { // the YAML parser rejects some of JSON's escapes and characters
				trees = jsonTrees
			}
			for root, err := range trees(source) {
				if err == nil && root.ShortTag() == "!!null" && root.Value == "" {
					continue
				}
				if err == nil {
					root, err = new(expander).expand(root, linesBefore, 1)
				}
				d := Document{root, source}
				if !yield(d, d.withoutSecrets(shiftLine(err, linesBefore))) {
					return
				}
			}
		}
	}
}

// OnlyDocument returns the document of a file that must have exactly one.
func OnlyDocument(data []byte) (only Document, _ error) {
	if err := CheckDocumentSize(data); err != nil {
		return only, err
	}
	for d, err := range Documents(data) {
		if err != nil {
			return only, err
		}
		if only.root != nil {
			return only, problemAt(d.root, "a second YAML document begins here: merge it into the first one, or move it to its own file")
		}
		only = d
	}
	if only.root == nil {
		return only, ErrEmpty
	}
	return only, nil
}

// Root returns the document's tree. After Decode, its values are in their canonical form.
func (d Document) Root() *yaml.Node { return d.root }

// Field returns the value of a top-level key, or an empty node if there is none.
func (d Document) Field(key string) Document {
	for i := 0; d.root.Kind == yaml.MappingNode && i < len(d.root.Content); i += 2 {
		if d.root.Content[i].Value == key {
			return Document{d.root.Content[i+1], d.source}
		}
	}
	return Document{new(yaml.Node), d.source}
}

// Items returns the items of a list.
func (d Document) Items() (items []Document) {
	for i := 0; d.root.Kind == yaml.SequenceNode && i < len(d.root.Content); i++ {
		items = append(items, Document{d.root.Content[i], d.source})
	}
	return items
}

func (d Document) withoutSecrets(err error) error {
	problems, ok := errors.AsType[Problems](err)
	if !ok {
		return err
	}
	secrets := redact.FindSecrets(string(d.source))
	for i, problem := range problems[:min(len(problems), maxProblems)] {
		problems[i].Text = redact.Text(redact.KnownSecrets(problem.Text, secrets))
	}
	return problems.shortened()
}

var (
	// No YAML value can contain such a line, so a file can be split before it is parsed.
	documentMarker = regexp.MustCompile(`(?m)^\x{feff}?(?:%YAML [^\n]*\n)?(?:---|\.\.\.)(?:[ \t]+#[^\n]*|[ \t]|$)`)
	leadingLine    = regexp.MustCompile(`^line (\d+)`)
)

// splitAtMarkers returns the text between the document markers, each part with the number of lines before it.
func splitAtMarkers(data []byte) iter.Seq2[int, []byte] {
	return func(yield func(int, []byte) bool) {
		data, lines := bytes.ReplaceAll(data, []byte("\r"), []byte("\n")), 0
		for len(data) > 0 {
			marker := documentMarker.FindIndex(data)
			if marker == nil {
				marker = []int{len(data), len(data)}
			}
			if part := data[:marker[0]]; len(bytes.TrimSpace(part)) > 0 && !yield(lines, part) {
				return
			}
			data, lines = data[marker[1]:], lines+bytes.Count(data[:marker[1]], []byte("\n"))
		}
	}
}

// shiftLine turns the line of a document that err names into the line of its file.
func shiftLine(err error, linesBefore int) error {
	if err == nil {
		return nil
	}
	return Problems{{Text: leadingLine.ReplaceAllStringFunc(err.Error(), func(prefix string) string {
		line, _ := strconv.Atoi(strings.TrimPrefix(prefix, "line "))
		return "line " + strconv.Itoa(line+linesBefore)
	})}}
}

func yamlTrees(source []byte) iter.Seq2[*yaml.Node, error] {
	return func(yield func(*yaml.Node, error) bool) {
		if err := cmp.Or(CheckDocumentSize(source), checkUTF8(source)); err != nil {
			yield(nil, err)
			return
		}
		decoder := yaml.NewDecoder(bytes.NewReader(source))
		var document yaml.Node
		switch err := decoder.Decode(&document); {
		case errors.Is(err, io.EOF):
		case err != nil:
			yield(nil, SyntaxError(err, source))
		case !errors.Is(decoder.Decode(new(yaml.Node)), io.EOF):
			yield(nil, Problems{{Text: trailingText}})
		default:
			yield(document.Content[0], nil)
		}
	}
}

// checkUTF8 names the line, which the parser does not do for this error.
func checkUTF8(source []byte) error {
	number := 0
	for line := range bytes.Lines(source) {
		number++
		if !utf8.Valid(line) {
			return Problems{{Text: fmt.Sprintf("line %d: %q is not UTF-8: save the file in that encoding", number, bytes.TrimSpace(line))}}
		}
	}
	return nil
}

const trailingText = "the file continues after the end of the document: indent top-level keys equally, and put `---` between documents"

// SyntaxError explains why the YAML library has refused source. The library may give up lines after the beginning
// of the faulty key, text or bracket.
func SyntaxError(err error, source []byte) Problems {
	fault, ok := errors.AsType[*yaml.LoadError](err)
	if !ok {
		return Problems{{Text: err.Error()}}
	}

	place := fmt.Sprintf("line %d", fault.Mark.Line)
	fromBeginning := place
	if begin := fault.ContextMark.Line; begin > 0 && begin < fault.Mark.Line {
		fromBeginning = fmt.Sprintf("line %d or below", begin)
	}

	cause := "the usual causes are uneven indentation, a tab, missing quotes, or no ordinary space after a colon"
	characters := bytes.Runes(source) // marks count these
	switch begin := fault.ContextMark.Index; {
	case fault.Stage == yaml.ScannerStage:
		place = fromBeginning
	case fault.Stage != yaml.ParserStage:
	case fault.ContextMsg == "": // the parser is inside no value
		return Problems{{Text: place + ": " + trailingText}}
	case begin >= len(characters):
		text := bytes.TrimRight(source, " \t\r\n")
		place = fmt.Sprintf("line %d or above", 1+bytes.Count(text, []byte("\n")))
		cause = "a [ or { is not closed"
	case characters[begin] == '[' || characters[begin] == '{':
		place = fromBeginning
		cause = "the usual causes are a missing comma, missing quotes, or a [ or { that is not closed"
	}
	return Problems{{Text: fmt.Sprintf("%s: %s; %s", place, fault.Message, cause)}}
}

var standardTags = strings.Fields("!!str !!int !!float !!bool !!null !!map !!seq !!merge !!binary !!timestamp")

// expander copies a tree without its aliases and merge keys, and enforces the limits on the result.
type expander struct{ values, size int }

func (e *expander) expand(node *yaml.Node, linesBefore, depth int) (*yaml.Node, error) {
	if node.Kind == yaml.AliasNode {
		node = node.Alias
	}
	e.values, e.size = e.values+1, e.size+len(node.Value)+len(node.Tag)
	switch {
	case depth > maxDepth:
		return nil, problemAt(node, "values are nested more than %d levels deep, or an alias contains itself", maxDepth)
	case e.values > maxValues || e.size > maxExpanded:
		return nil, problemAt(node, "aliases expand the document to more than %d values or 2 MiB", maxValues)
	case node.Style&yaml.TaggedStyle != 0 && !slices.Contains(standardTags, node.ShortTag()): // not quoted, because it may be a password
		return nil, problemAt(node, "YAML tags such as !secret and !include are not supported; quote a value that begins with !")
	case node.Kind == yaml.SequenceNode && len(node.Content) > maxItems:
		return nil, problemAt(node, "a list has more than %d items", maxItems)
	case node.Kind == yaml.MappingNode:
		if err := checkKeys(node, linesBefore); err != nil {
			return nil, err
		}
	}
	copied := &yaml.Node{Kind: node.Kind, Style: node.Style, Tag: node.Tag, Value: node.Value, Line: node.Line + linesBefore}
	for _, child := range node.Content {
		child, err := e.expand(child, linesBefore, depth+1)
		if err != nil {
			return nil, err
		}
		copied.Content = append(copied.Content, child)
	}
	if node.Kind == yaml.MappingNode {
		if err := mergeKeys(copied); err != nil {
			return nil, problemAt(node, "%v", err)
		}
	}
	return copied, nil
}

// mergeKeys replaces the key << of a mapping by the keys that it brings in. The mapping's own keys win, and then the earlier ones.
func mergeKeys(mapping *yaml.Node) error {
	var entries, sources []*yaml.Node
	has := map[string]bool{}
	for entry := range slices.Chunk(mapping.Content, 2) {
		switch key, value := entry[0], entry[1]; {
		case key.ShortTag() != "!!merge":
			key.Tag = "!!str" // the label 010 is a name, not a number
			entries, has[key.Value] = append(entries, key, value), true
		case value.Kind == yaml.SequenceNode:
			sources = append(sources, value.Content...)
		default:
			sources = append(sources, value)
		}
	}
	for _, source := range sources {
		if source.Kind != yaml.MappingNode {
			return errors.New("<< takes a mapping, or a list of mappings")
		}
		for entry := range slices.Chunk(source.Content, 2) {
			if !has[entry[0].Value] {
				entries, has[entry[0].Value] = append(entries, entry...), true
			}
		}
	}
	if mapping.Content = entries; len(has) > maxKeys {
		return fmt.Errorf("a mapping has more than %d keys", maxKeys)
	}
	return nil
}
