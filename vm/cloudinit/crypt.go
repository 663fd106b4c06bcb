package cloudinit

import (
	"crypto/rand"
	"crypto/sha512"
	"regexp"

	"github.com/go-crypt/x/crypt"
)

// cryptHashPattern matches a password hash as stored in /etc/shadow.
var cryptHashPattern = regexp.MustCompile(`^\$[0-9a-z]+\$[^:\s]+$`)

func isHash(password string) bool { return cryptHashPattern.MatchString(password) }

const cryptAlphabet = "./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz"

func newSalt() string {
	salt := make([]byte, 16)
	_, _ = rand.Read(salt)
	for i, b := range salt {
		salt[i] = cryptAlphabet[b&63]
	}
	return string(salt)
}

// cryptRounds is the default number of rounds for "$6$".
const cryptRounds = 5000

// hashPassword returns the SHA-512 crypt(3) hash ("$6$") of a password, which every Linux accepts
// in /etc/shadow.
func hashPassword(password, salt string) string {
	return "$6$" + salt + "$" + string(crypt.KeySHACrypt(sha512.New, []byte(password), []byte(salt), cryptRounds))
}
