/* Packing and unpacking of tuples. Usage: tuple DIR VECTORS */
#include "check.h"

#include <inttypes.h>

enum { MAX = 256 };

static size_t from_hex(const char *text, uint8_t *bytes)
{
    size_t len = 0;
    while (strspn(text + 2 * len, "0123456789abcdef") >= 2) {
        CHECK(sscanf(text + 2 * len, "%2" SCNx8, &bytes[len]) == 1);
        len++;
    }
    return len;
}

static const char *token(void)
{
    const char *next = strtok(NULL, " \n");
    CHECK(next != NULL);
    return next;
}

/* Compares an element with the next tokens of the line, and returns the element after it. */
static const corering_element *expect(const corering_element *element)
{
    const char *wanted = token();
    const corering_element *next = element + 1;
    uint8_t bytes[MAX];
    char text[MAX] = "null";
    double real;
    switch (element->kind) {
    case CORERING_ELEMENT_BYTES:
    case CORERING_ELEMENT_TEXT:
    case CORERING_ELEMENT_UUID:
        CHECK(wanted[0] == (element->kind == CORERING_ELEMENT_BYTES ? 'b' : element->kind == CORERING_ELEMENT_TEXT ? 's' : 'u'));
        CHECK(from_hex(wanted + 2, bytes) == element->len && memcmp(bytes, element->data, element->len) == 0);
        return next;
    case CORERING_ELEMENT_TUPLE:
        for (size_t n = 0; n < element->len; n++) {
            next = expect(next);
        }
        CHECK(strcmp(wanted, "(") == 0 && strcmp(token(), ")") == 0);
        return next;
    case CORERING_ELEMENT_DOUBLE:
        real = strtod(wanted + 2, NULL);
        CHECK(wanted[0] == 'd' && memcmp(&real, &element->real, sizeof real) == 0);
        return next;
    case CORERING_ELEMENT_INT:
        (void)snprintf(text, sizeof text, "i:%" PRId64, element->integer);
        break;
    case CORERING_ELEMENT_UINT:
    case CORERING_ELEMENT_NEGATIVE_UINT:
        (void)snprintf(text, sizeof text, "i:%s%" PRIu64, element->kind == CORERING_ELEMENT_UINT ? "" : "-", element->magnitude);
        break;
    case CORERING_ELEMENT_BOOL:
        (void)snprintf(text, sizeof text, "%s", element->integer ? "true" : "false");
        break;
    }
    CHECK(strcmp(wanted, text) == 0);
    return next;
}

static int32_t pack_one(corering_element element)
{
    uint8_t key[MAX];
    size_t len;
    return corering_tuple_pack(&element, 1, key, sizeof key, &len);
}

int main(int argc, char **argv)
{
    corering_element elements[MAX];
    uint8_t key[MAX], buffer[MAX], packed[MAX];
    char line[MAX];
    size_t key_len, count, len, lines = 0;
    FILE *vectors = argc == 3 ? fopen(argv[2], "r") : NULL;
    CHECK(vectors != NULL);
    while (fgets(line, sizeof line, vectors) != NULL) {
        const char *first = strtok(line, " \n");
        if (first == NULL || first[0] == '#') {
            continue;
        }
        lines++;
        if (strcmp(first, "invalid") == 0) {
            key_len = from_hex(token(), key);
            CHECK_STATUS(CORERING_ERROR_INVALID_ARGUMENT, corering_tuple_unpack(key, key_len, buffer, elements, MAX, &count));
            continue;
        }
        key_len = from_hex(first, key);
        CHECK_OK(corering_tuple_unpack(key, key_len, buffer, elements, key_len, &count));
        for (const corering_element *next = elements; next < elements + count;) {
            next = expect(next);
        }
        CHECK(strtok(NULL, " \n") == NULL);
        CHECK_OK(corering_tuple_pack(elements, count, packed, key_len, &len));
        CHECK(len == key_len && memcmp(packed, key, len) == 0);
    }
    CHECK(fclose(vectors) == 0 && lines > 50);

    CHECK_STATUS(CORERING_ERROR_INVALID_ARGUMENT, pack_one((corering_element){.kind = 10}));
    CHECK_STATUS(CORERING_ERROR_INVALID_ARGUMENT, pack_one((corering_element){.kind = CORERING_ELEMENT_TUPLE, .len = SIZE_MAX}));
    CHECK_STATUS(CORERING_ERROR_INVALID_ARGUMENT, pack_one((corering_element){.kind = CORERING_ELEMENT_BYTES, .len = 1}));
    CHECK_STATUS(CORERING_ERROR_INVALID_ARGUMENT, pack_one((corering_element){.kind = CORERING_ELEMENT_TEXT, .data = "\xff", .len = 1}));
    CHECK_STATUS(CORERING_ERROR_INVALID_ARGUMENT, pack_one((corering_element){.kind = CORERING_ELEMENT_UUID, .data = "x", .len = 1}));
    for (size_t n = 0; n < MAX; n++) {
        elements[n] = (corering_element){.kind = CORERING_ELEMENT_TUPLE, .len = n + 1 < MAX};
    }
    CHECK_OK(corering_tuple_pack(elements + MAX - CORERING_TUPLE_DEPTH_MAX, CORERING_TUPLE_DEPTH_MAX, packed, MAX, &len));
    CHECK_STATUS(CORERING_ERROR_INVALID_ARGUMENT, corering_tuple_pack(elements, MAX, packed, MAX, &len));
    return 0;
}
