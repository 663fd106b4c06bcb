package cloudinit

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"net/netip"
	"regexp"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"

	"go.yaml.in/yaml/v4"
	"golang.org/x/crypto/ssh"

	"vmctl/vm/parse"
)

// dhcp is the value in CloudInit.IP for a NIC that gets its address by DHCP.
const dhcp = "dhcp"

// maxTextSize limits the size in bytes of the user data, and also the total size of the SSH keys.
// Both are part of a guest's spec, and the nodes exchange the specs of all guests in one message.
const maxTextSize = 16 << 10

var userNamePattern = regexp.MustCompile(`^[a-z_][a-z0-9_-]{0,31}$`)

// Check returns the problems of the configuration for a guest with the given number of NICs.
func (c *CloudInit) Check(nicCount int) (problems []parse.Problem) {
	if c == nil {
		return nil
	}
	add := func(key, format string, args ...any) {
		problems = append(problems, problemAt(key, format, args...))
	}
	if c.User != "" && !userNamePattern.MatchString(c.User) {
		add("user", "user %q: use 1 to 32 of a-z, 0-9, '_' and '-', and begin with a letter", c.User)
	}
	if c.User == "" && (len(c.SSHKeys) > 0 || c.Password != "") {
		add("user", "user is missing: name the user who logs in with that key or password")
	}
	if c.User != "" && len(c.SSHKeys) == 0 && c.Password == "" && c.UserData == "" {
		add("user", "user %s cannot log in: give a key or a password, or no user (--user '' removes it)", c.User)
	}
	size := 0
	for _, key := range c.SSHKeys {
		size += len(key)
		if err := CheckSSHKey(key); err != nil {
			add("ssh_keys", "ssh_keys: %v", err)
		}
	}
	if size > maxTextSize {
		add("ssh_keys", "ssh_keys have %d bytes together, but the limit is %d", size, maxTextSize)
	}
	if c.Password != "" && (!isHash(c.Password) || len(c.Password) > 512 || strings.ContainsFunc(c.Password, unicode.IsControl)) {
		add("password", "password is not a valid crypt(3) hash")
	}
	if c.Revision < 0 {
		add("revision", "revision %d: leave it out", c.Revision)
	}
	if err := checkUserData(c.UserData); err != nil {
		add("user_data", "user_data: %v", err)
	}
	if err := c.checkNetworkConfig(); err != nil {
		add("network_config", "network_config: %v", err)
	}
	problems = append(problems, c.checkNetwork(nicCount)...)
	return problems
}

func problemAt(key, format string, args ...any) parse.Problem {
	return parse.Problem{Field: "cloud_init." + key, Text: "cloud_init " + fmt.Sprintf(format, args...)}
}

func (c *CloudInit) checkNetwork(nicCount int) (problems []parse.Problem) {
	add := func(key, format string, args ...any) {
		problems = append(problems, problemAt(key, format, args...))
	}
	if len(c.IP) > nicCount {
		add("ip", "ip: addresses are given for %d NICs, but the guest has %d; separate the addresses of one NIC with commas", len(c.IP), nicCount)
	}
	var nets []netip.Prefix
	for i := range c.IP {
		for _, text := range c.addresses(i) {
			if text == dhcp {
				continue
			}
			net, err := netip.ParsePrefix(text)
			switch {
			case err != nil:
				add("ip", "ip %q: write the address with its prefix length, such as 10.0.0.5/24, or dhcp", text)
			case net.Addr().IsMulticast(), net.Addr().IsUnspecified(), net.Addr().IsLoopback(),
				net.Addr().Is4() && net.Bits() < 31 && net.Masked().Addr() == net.Addr():
				add("ip", "ip %q cannot be the address of a guest", text)
			default:
				nets = append(nets, net)
			}
		}
	}
	if c.Gateway != "" {
		for _, text := range strings.Split(c.Gateway, ",") {
			gateway, err := netip.ParseAddr(text)
			switch {
			case err != nil:
				add("gateway", "gateway %q is not an address such as 10.0.0.1", text)
			case len(nets) == 0:
				add("gateway", "gateway %s: give the guest an address with ip, too", text)
			case !slices.ContainsFunc(nets, canUseGateway(gateway)):
				add("gateway", "gateway %s cannot be reached from %s", text, strings.Join(c.IP, " and "))
			}
		}
	}
	for _, text := range c.DNS {
		if _, err := netip.ParseAddr(text); err != nil {
			add("dns", "dns %q is not an address such as 10.0.0.1", text)
		} else if len(nets) == 0 {
			add("dns", "dns %s: give the guest an address with ip, too", text)
		}
	}
	return problems
}

func (c *CloudInit) checkNetworkConfig() error {
	switch {
	case c.NetworkConfig == "":
		return nil
	case len(c.NetworkConfig) > maxTextSize:
		return fmt.Errorf("it has %d bytes, but the limit is %d", len(c.NetworkConfig), maxTextSize)
	case strings.Join(slices.Concat(c.IP, c.DNS), "")+c.Gateway != "":
		return errors.New("it replaces ip, gateway and dns: give either (--network-config '' removes it)")
	}
	document, err := parse.OnlyDocument([]byte(c.NetworkConfig))
	if err != nil {
		return err
	}
	if inner := document.Field("network"); inner.Root().Kind == yaml.MappingNode {
		document = inner
	}
	if version := document.Field("version").Root().Value; version != "1" && version != "2" && document.Field("config").Root().Value != "disabled" {
		return errors.New("cloud-init would ignore it: give `version: 1` or `version: 2`")
	}
	return checkMACsAreText(document.Root())
}

// sexagesimalMAC matches a MAC address that cloud-init's YAML 1.1 reads as a number to base 60.
var sexagesimalMAC = regexp.MustCompile(`^[1-9]\d(:[0-5]\d){5}$`)

func checkMACsAreText(node *yaml.Node) (err error) {
	if node.Style == 0 && sexagesimalMAC.MatchString(node.Value) {
		return fmt.Errorf("line %d: cloud-init would read %s as a number: put it in quotes", node.Line, node.Value)
	}
	for _, child := range node.Content {
		err = cmp.Or(err, checkMACsAreText(child))
	}
	return err
}

// CheckSSHKey validates a public SSH key in authorized_keys format, which may start with options.
func CheckSSHKey(key string) error {
	if !utf8.ValidString(key) || strings.ContainsFunc(key, unicode.IsControl) {
		return fmt.Errorf("%.40q: a key must be one line of text", key)
	}
	if _, _, _, _, err := ssh.ParseAuthorizedKey([]byte(key)); err == nil {
		return nil
	}
	return fmt.Errorf("%.40q is not a public key such as `ssh-ed25519 AAAA... anna@desk`, or is cut off", key)
}

// userDataPrefixes are the prefixes by which cloud-init recognizes the type of user data.
var userDataPrefixes = []string{
	"#cloud-config", "#!", "#include", "#cloud-boothook", "#part-handler", "## template:", "Content-Type:", "MIME-Version:", "From ",
}

func checkUserData(text string) error {
	if text == "" {
		return nil
	}
	if len(text) > maxTextSize {
		return fmt.Errorf("it has %d bytes, but the limit is %d: let the guest download the rest with `#include` and a URL", len(text), maxTextSize)
	}
	if !utf8.ValidString(text) || strings.ContainsRune(text, 0) {
		return errors.New("it is not UTF-8 text")
	}
	if !slices.ContainsFunc(userDataPrefixes, func(begin string) bool { return strings.HasPrefix(text, begin) }) {
		return errors.New("cloud-init would not know what it is: begin with #cloud-config, or #! for a script")
	}
	first, _, _ := strings.Cut(text, "\n")
	if strings.TrimSpace(first) != "#cloud-config" {
		return nil
	}
	var config yaml.Node
	if err := yaml.Unmarshal([]byte(text), &config); err != nil {
		return parse.SyntaxError(err, []byte(text))
	}
	if len(config.Content) > 0 && config.Content[0].Kind != yaml.MappingNode {
		return errors.New("after #cloud-config a mapping is expected, such as `packages: [nginx]`")
	}
	return nil
}

// CheckOneDocument fails if the user data has a second YAML document. It is no part of Check, because stored specs may have one.
func (c *CloudInit) CheckOneDocument() (err error) {
	if c == nil {
		return nil
	}

	check := func(text string) string {
		decoder := yaml.NewDecoder(strings.NewReader(text))
		if decoder.Decode(new(yaml.Node)) == nil && !errors.Is(decoder.Decode(new(yaml.Node)), io.EOF) {
			err = errors.New("it has a second YAML document, so cloud-init would ignore all of it: merge the two, and remove the `---` between them")
		}
		return text
	}
	if strings.HasPrefix(c.UserData, "#cloud-config-archive") {
		check(c.UserData)
	}
	configEditor{editConfig: check, editTemplate: strings.Clone}.edit(c.UserData)
	return err
}
