/*
 * Stores objects, reads them back concurrently into one buffer, and reads a range.
 *
 *     tenfour up --rdma                                    # in another terminal; export the keys that it prints
 *     cc hello.c $(pkg-config --cflags --libs tenfour) -o hello
 *     ./hello tcp:127.0.0.1:9100
 *     ./hello http://127.0.0.1:9000
 */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <tenfour.h>

#define BUCKET "hello-c"
#define BATCH 8
#define IMAGE_BYTES 100000

/* Exits if a call failed. Calls return NULL on success. */
static void must(tenfour_error *error) {
    if (error) {
        fprintf(stderr, "%s\n", error->text);
        exit(1);
    }
}

int main(int argc, char **argv) {
    if (argc != 2) {
        fprintf(stderr, "usage: %s ENDPOINT, such as tcp:127.0.0.1:9100 or http://127.0.0.1:9000\n", argv[0]);
        return 2;
    }
    /* Credentials come from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. */
    tenfour_client_options options = {.struct_size = sizeof options};
    const char *const endpoints[] = {argv[1], NULL};
    if (strncmp(argv[1], "http", 4) == 0) options.http = argv[1];
    else options.endpoints = endpoints;
    tenfour_client *client;
    must(tenfour_client_new(&options, &client));
    must(tenfour_create_bucket(client, BUCKET, NULL));

    /* Any memory works, but a tenfour_buffer is registered with the RDMA device only once. */
    tenfour_buffer *buffer;
    must(tenfour_buffer_new(client, BATCH * IMAGE_BYTES, &buffer));
    char *images = tenfour_buffer_data(buffer);
    for (int i = 0; i < BATCH; i++) memset(images + i * IMAGE_BYTES, 'a' + i, IMAGE_BYTES);

    tenfour_header metadata = {"x-amz-meta-from", "hello.c"};
    tenfour_put_options put = {.struct_size = sizeof put, .headers = &metadata, .headers_count = 1};
    char key[32];
    for (int i = 0; i < BATCH; i++) {
        snprintf(key, sizeof key, "image-%d", i);
        must(tenfour_put_object(client, BUCKET, key, images + i * IMAGE_BYTES, IMAGE_BYTES, &put, NULL, NULL));
    }
    memset(images, 0, BATCH * IMAGE_BYTES);

    /* Start all reads without waiting, then collect their completions from the queue. */
    tenfour_queue *queue = tenfour_queue_new();
    for (int i = 0; i < BATCH; i++) {
        tenfour_call *call = tenfour_call_queued(queue, images + i * IMAGE_BYTES);
        snprintf(key, sizeof key, "image-%d", i);
        must(tenfour_get_object(client, BUCKET, key, images + i * IMAGE_BYTES, IMAGE_BYTES, NULL, NULL, call));
        tenfour_call_free(call);
    }
    for (int i = 0; i < BATCH; i++) {
        void *image;
        tenfour_error *error;
        tenfour_queue_next(queue, -1, &image, &error);
        must(error);
        int number = (int)(((char *)image - images) / IMAGE_BYTES);
        if (((char *)image)[IMAGE_BYTES - 1] != 'a' + number) return 1;
    }
    tenfour_queue_free(queue);

    /* Read a range, with the object's metadata. */
    char some[4];
    tenfour_object *object;
    tenfour_get_options range = {.struct_size = sizeof range, .start = 10, .length = sizeof some};
    must(tenfour_get_object(client, BUCKET, "image-1", some, sizeof some, &range, &object, NULL));
    printf("%.*s, %llu of %llu bytes, over %s\n", (int)object->count, some, (unsigned long long)object->count, (unsigned long long)object->size,
           object->transport);
    tenfour_object_free(object);

    tenfour_listing *listing;
    must(tenfour_list_objects(client, BUCKET, NULL, &listing, NULL));
    for (size_t i = 0; i < listing->count; i++) must(tenfour_delete_object(client, BUCKET, listing->entries[i]->key, NULL, NULL));
    printf("deleted %zu objects\n", listing->count);
    tenfour_listing_free(listing);
    must(tenfour_delete_bucket(client, BUCKET, NULL));

    tenfour_buffer_free(buffer);
    tenfour_client_free(client);
    return 0;
}
