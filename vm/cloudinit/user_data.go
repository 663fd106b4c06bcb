package cloudinit

import (
	"encoding/base64"
	"io"
	"mime"
	"mime/multipart"
	"net/mail"
	"regexp"
	"slices"
	"strings"

	"go.yaml.in/yaml/v4"
)

const cloudConfigType = "text/cloud-config"

// withoutKeys returns user data in which no #cloud-config has any of the keys.
func withoutKeys(userData string, keys ...string) string {
	editor := configEditor{
		editConfig: func(text string) string {
			return editYAML(text, func(root *yaml.Node) bool { return removeKeys(root, keys) })
		},
		editTemplate: func(text string) string { return templateWithoutKeys(text, keys) },
	}
	return editor.edit(userData)
}

// configEditor reaches each #cloud-config in user data, however that is packed.
type configEditor struct {
	editConfig   func(yamlText string) string
	editTemplate func(text string) string // a template is no YAML yet
}

func (e configEditor) edit(userData string) string {
	header, body, hasBody := strings.Cut(userData, "\n")
	switch kind := strings.TrimSpace(header); {
	case !hasBody:
		return userData
	case kind == "#cloud-config":
		return header + "\n" + e.editConfig(body)
	case kind == "#cloud-config-archive":
		return header + "\n" + editYAML(body, e.editArchive)
	case strings.HasPrefix(kind, "## template:") && strings.HasPrefix(body, "#cloud-config"):
		return e.editTemplate(userData)
	case strings.HasPrefix(kind, "#"):
		return userData
	}
	return e.editParts(userData)
}

// editTyped is for a part whose type is given beside it, so that it needs no header.
func (e configEditor) editTyped(text, contentType string) string {
	if strings.HasPrefix(contentType, cloudConfigType) && !strings.HasPrefix(text, "#cloud-config") && !strings.HasPrefix(text, "## template:") {
		return e.editConfig(text)
	}
	return e.edit(text)
}

// editYAML returns text as it is, unless edit reports a change of its tree.
func editYAML(text string, edit func(root *yaml.Node) bool) string {
	var document yaml.Node
	err := yaml.Unmarshal([]byte(text), &document)
	if err != nil || len(document.Content) == 0 || !edit(document.Content[0]) {
		return text
	}

	var edited strings.Builder
	encoder := yaml.NewEncoder(&edited)
	encoder.SetIndent(2)
	if encoder.Encode(&document) != nil {
		return text
	}
	return edited.String()
}

func removeKeys(config *yaml.Node, keys []string) (isChanged bool) {
	if config.Kind != yaml.MappingNode {
		return false
	}

	var kept []*yaml.Node
	removed := map[*yaml.Node]bool{}
	for pair := range slices.Chunk(config.Content, 2) {
		if slices.Contains(keys, pair[0].Value) {
			walkYAML(pair[1], func(n *yaml.Node) { removed[n] = true })
		} else {
			kept = append(kept, pair...)
		}
	}
	config.Content = kept

	// Only scalars are copied, because aliases of collections can multiply. The check of the clone reports any other.
	walkYAML(config, func(n *yaml.Node) {
		if removed[n.Alias] && n.Alias.Kind == yaml.ScalarNode {
			*n = *n.Alias
			n.Anchor = ""
		}
	})
	return len(removed) > 0
}

func walkYAML(node *yaml.Node, visit func(*yaml.Node)) {
	visit(node)
	for _, child := range node.Content {
		walkYAML(child, visit)
	}
}

// editArchive edits the entries of an archive. One without a type or a header is a #cloud-config.
func (e configEditor) editArchive(entries *yaml.Node) (isChanged bool) {
	for _, entry := range entries.Content {
		content, contentType := entry, cloudConfigType
		for i := 0; entry.Kind == yaml.MappingNode && i < len(entry.Content); i += 2 {
			switch entry.Content[i].Value {
			case "content":
				content = entry.Content[i+1]
			case "type":
				contentType = entry.Content[i+1].Value
			}
		}
		if strings.HasPrefix(content.Value, "#!") || strings.HasPrefix(content.Value, "#cloud-boothook") {
			continue
		}

		edited := e.editTyped(content.Value, contentType)
		isChanged = isChanged || edited != content.Value
		content.Value = edited
	}
	return isChanged
}

// templateWithoutKeys removes each key with the indented lines of its value.
func templateWithoutKeys(template string, keys []string) string {
	settings := regexp.MustCompile(`(?m)^["']?(` + strings.Join(keys, "|") + `)["']? *:.*\n?([\r\n]*[ \t].*\n?)*`)
	return settings.ReplaceAllStringFunc(template, func(setting string) string {
		if strings.Contains(setting, "{{") { // the template derives it from the instance
			return setting
		}
		return ""
	})
}

// editParts edits the parts of a MIME message in place.
func (e configEditor) editParts(userData string) string {
	message, err := mail.ReadMessage(strings.NewReader(userData))
	if err != nil {
		return userData
	}
	_, parameters, _ := mime.ParseMediaType(message.Header.Get("Content-Type"))
	parts := multipart.NewReader(message.Body, parameters["boundary"])

	for {
		part, err := parts.NextRawPart()
		if err != nil {
			return userData
		}
		raw, _ := io.ReadAll(part)

		edit := e.editTyped
		if strings.EqualFold(part.Header.Get("Content-Transfer-Encoding"), "base64") {
			edit = e.editEncoded
		}
		userData = strings.Replace(userData, string(raw), edit(string(raw), part.Header.Get("Content-Type")), 1)
	}
}

func (e configEditor) editEncoded(encoded, contentType string) string {
	text, err := base64.StdEncoding.DecodeString(encoded)
	edited := e.editTyped(string(text), contentType)
	if err != nil || edited == string(text) {
		return encoded
	}
	return base64.StdEncoding.EncodeToString([]byte(edited)) + "\n"
}
