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

	"go.yaml.in/yaml/v3"
)

// identityKeys are the keys of #cloud-config that name one machine.
var identityKeys = []string{"hostname", "fqdn", "preserve_hostname", "ssh_keys"}

// identityLines matches them in a template, which is no YAML yet, each with the indented lines of its value.
var identityLines = regexp.MustCompile(`(?m)^["']?(` + strings.Join(identityKeys, "|") + `)["']? *:.*\n?([\r\n]*[ \t].*\n?)*`)

const cloudConfigType = "text/cloud-config"

// withoutIdentity returns user data that lets a clone have its own host name and SSH host keys.
func withoutIdentity(userData string) string {
	header, body, hasBody := strings.Cut(userData, "\n")
	switch kind := strings.TrimSpace(header); {
	case !hasBody:
		return userData
	case kind == "#cloud-config":
		return header + "\n" + editYAML(body, removeIdentity)
	case kind == "#cloud-config-archive":
		return header + "\n" + editYAML(body, removeArchivedIdentity)
	case strings.HasPrefix(kind, "## template:") && strings.HasPrefix(body, "#cloud-config"):
		return templateWithoutIdentity(userData)
	case strings.HasPrefix(kind, "#"):
		return userData
	}
	return partsWithoutIdentity(userData)
}

// typedWithoutIdentity is for a part whose type is given beside it, so that it needs no header.
func typedWithoutIdentity(text, contentType string) string {
	if strings.HasPrefix(contentType, cloudConfigType) && !strings.HasPrefix(text, "#cloud-config") && !strings.HasPrefix(text, "## template:") {
		return editYAML(text, removeIdentity)
	}
	return withoutIdentity(text)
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

func removeIdentity(config *yaml.Node) (isChanged bool) {
	if config.Kind != yaml.MappingNode {
		return false
	}

	var kept []*yaml.Node
	removed := map[*yaml.Node]bool{}
	for pair := range slices.Chunk(config.Content, 2) {
		if slices.Contains(identityKeys, pair[0].Value) {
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

// removeArchivedIdentity edits the entries of an archive. One without a type or a header is a #cloud-config.
func removeArchivedIdentity(entries *yaml.Node) (isChanged bool) {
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

		edited := typedWithoutIdentity(content.Value, contentType)
		isChanged = isChanged || edited != content.Value
		content.Value = edited
	}
	return isChanged
}

func templateWithoutIdentity(template string) string {
	return identityLines.ReplaceAllStringFunc(template, func(setting string) string {
		if strings.Contains(setting, "{{") { // the template derives it from the instance
			return setting
		}
		return ""
	})
}

// partsWithoutIdentity edits the parts of a MIME message in place.
func partsWithoutIdentity(userData string) string {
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

		edit := typedWithoutIdentity
		if strings.EqualFold(part.Header.Get("Content-Transfer-Encoding"), "base64") {
			edit = encodedWithoutIdentity
		}
		userData = strings.Replace(userData, string(raw), edit(string(raw), part.Header.Get("Content-Type")), 1)
	}
}

func encodedWithoutIdentity(encoded, contentType string) string {
	text, err := base64.StdEncoding.DecodeString(encoded)
	edited := typedWithoutIdentity(string(text), contentType)
	if err != nil || edited == string(text) {
		return encoded
	}
	return base64.StdEncoding.EncodeToString([]byte(edited)) + "\n"
}
