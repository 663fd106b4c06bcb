package cli

import (
	"strings"
	"testing"

	"go.yaml.in/yaml/v3"
)

func TestDiskImageNodes(t *testing.T) {
	var document yaml.Node
	if err := yaml.Unmarshal([]byte("name: web\ndisks: [{size: 1G}, {image: https://a/b}, {image: /c}, 5]\ncloud_init: {user_data: 'image: https://x/y'}\n"), &document); err != nil {
		t.Fatal(err)
	}
	var found []string
	for _, image := range diskImageNodes(&document) {
		found = append(found, image.Value)
	}
	if got := strings.Join(found, " "); got != "https://a/b /c" {
		t.Errorf("found %s", got)
	}
	if isHTTPURL("/c") || isHTTPURL("ftp://x/y") || !isHTTPURL("https://a/b") {
		t.Error("isHTTPURL misclassifies a path or URL")
	}
}
